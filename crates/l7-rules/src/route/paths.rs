// SPDX-License-Identifier: Apache-2.0
//! Path index: finds the matches for a path, most specific first, in a time that depends only on the path.
//!
//! ```text
//!  1. exact paths         one hash lookup
//!  2. prefixes            a trie: one lookup per path segment, then back up from the deepest node
//!  3. patterns            linear scan, longest first
//!  4. any path, or "/"
//! ```
//!
//! Gateway API leaves the precedence of regexes to the implementation. Istio puts them after all prefixes, including
//! "/", so a catch-all rule hides every regex. Here "/" comes last.

use std::cmp::Ordering;

use foldhash::HashMap;

use super::conditions::Specificity;
use crate::pattern::Pattern;

/// Values indexed by their path matcher.
#[derive(Debug)]
pub(super) struct PathIndex<T> {
    exact: HashMap<Box<str>, Vec<T>>,
    /// The prefix trie. Node 0 is the root and has the values that match any path.
    nodes: Vec<Node<T>>,
    /// The indexes of removed nodes, for reuse.
    free: Vec<usize>,
    patterns: Vec<(PathPattern, T)>,
}

/// A node of the prefix trie.
#[derive(Debug)]
struct Node<T> {
    children: HashMap<Box<str>, usize>,
    values: Vec<T>,
    parent: usize,
    /// Length in bytes of the prefix that ends here.
    length: usize,
}

/// A condition on the request path.
#[derive(Debug, Clone)]
pub(super) enum PathMatcher {
    Exact(Box<str>),
    /// This path or any below it; stored without a trailing slash.
    Prefix(Box<str>),
    /// A pattern that cannot be indexed.
    Pattern(PathPattern),
    Any,
}

/// Identifies one list of values in an index.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum ListKey<'m> {
    Exact(&'m str),
    Prefix(&'m str),
    Patterns,
    Any,
}

/// A path condition that must be evaluated for each request.
#[derive(Debug, Clone)]
pub(super) enum PathPattern {
    /// A regex that matches the entire path.
    Regex(Pattern, PatternRank),
    /// The path is `/service/method`, and both parts match.
    Grpc {
        service: NameMatcher,
        method: NameMatcher,
        rank: PatternRank,
    },
    /// A string prefix: either configured, or the literal start of an invalid regex.
    Start(Box<str>, PatternRank),
}

/// Precedence of a pattern, greatest first: the lengths of the gRPC service and method, or the length of the
/// expression.
pub(super) type PatternRank = (usize, usize);

/// Matches a gRPC service or method name.
#[derive(Debug, Clone)]
pub(super) enum NameMatcher {
    Any,
    Exact(Box<str>),
    Pattern(Pattern),
}

impl PathMatcher {
    pub(super) fn list_key(&self) -> ListKey<'_> {
        match self {
            Self::Exact(path) => ListKey::Exact(path),
            Self::Prefix(prefix) => ListKey::Prefix(prefix),
            Self::Pattern(_) => ListKey::Patterns,
            Self::Any => ListKey::Any,
        }
    }

    /// About how much memory an entry with this matcher takes in an index, if it shares nothing.
    pub(super) fn index_bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 128;
        const NODE_BYTES: usize = 256;
        let text_bytes = |name: &NameMatcher| match name {
            NameMatcher::Exact(text) => text.len(),
            NameMatcher::Any | NameMatcher::Pattern(_) => 0,
        };
        ENTRY_BYTES
            + match self {
                Self::Exact(text) | Self::Pattern(PathPattern::Start(text, _)) => text.len(),
                Self::Prefix(prefix) => prefix.len() + NODE_BYTES * segments(prefix).count(),
                Self::Pattern(PathPattern::Grpc {
                    service, method, ..
                }) => text_bytes(service) + text_bytes(method),
                Self::Pattern(PathPattern::Regex(..)) | Self::Any => 0,
            }
    }
}

impl<T> Default for PathIndex<T> {
    fn default() -> Self {
        Self {
            exact: HashMap::default(),
            nodes: vec![Node {
                children: HashMap::default(),
                values: Vec::new(),
                parent: 0,
                length: 0,
            }],
            free: Vec::new(),
            patterns: Vec::new(),
        }
    }
}

impl<T> PathIndex<T> {
    /// Adds a value. [`Self::sort`] or [`Self::sort_list`] must be called before the next lookup.
    pub(super) fn insert(&mut self, matcher: PathMatcher, value: T) {
        let values = match matcher {
            PathMatcher::Exact(path) => self.exact.entry(path).or_default(),
            PathMatcher::Prefix(prefix) => {
                let index = self.node(&prefix);
                &mut self.nodes[index].values
            }
            PathMatcher::Any => &mut self.nodes[0].values,
            PathMatcher::Pattern(pattern) => return self.patterns.push((pattern, value)),
        };
        if values.is_empty() {
            // Most paths have one value.
            values.reserve_exact(1);
        }
        values.push(value);
    }

    /// Sorts one list. That takes linear time if only its end is out of order.
    pub(super) fn sort_list(&mut self, list: &ListKey<'_>, order: impl Fn(&T, &T) -> Ordering) {
        match *list {
            ListKey::Exact(path) => {
                if let Some(values) = self.exact.get_mut(path) {
                    values.sort_by(order);
                }
            }
            ListKey::Prefix(prefix) => {
                let index = self.node(prefix);
                self.nodes[index].values.sort_by(order);
            }
            ListKey::Patterns => self.patterns.sort_by(|(a, a_value), (b, b_value)| {
                let by_rank = b.rank().cmp(&a.rank());
                by_rank.then_with(|| order(a_value, b_value))
            }),
            ListKey::Any => self.nodes[0].values.sort_by(order),
        }
    }

    /// Removes the selected values of a list, and the nodes that only they needed.
    pub(super) fn remove(&mut self, list: &ListKey<'_>, is_selected: impl Fn(&T) -> bool) {
        let keep = |value: &T| !is_selected(value);
        match *list {
            ListKey::Exact(path) => {
                if let Some(values) = self.exact.get_mut(path) {
                    values.retain(keep);
                    if values.is_empty() {
                        self.exact.remove(path);
                    }
                }
            }
            ListKey::Prefix(prefix) => {
                let mut index = self.node(prefix);
                self.nodes[index].values.retain(keep);
                for segment in prefix.rsplit('/') {
                    let node = &self.nodes[index];
                    if index == 0 || !node.values.is_empty() || !node.children.is_empty() {
                        break;
                    }
                    let parent = node.parent;
                    self.nodes[parent].children.remove(segment);
                    self.free.push(index);
                    index = parent;
                }
            }
            ListKey::Patterns => self.patterns.retain(|(_, value)| keep(value)),
            ListKey::Any => self.nodes[0].values.retain(keep),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        let root = &self.nodes[0];
        self.exact.is_empty()
            && self.patterns.is_empty()
            && root.values.is_empty()
            && root.children.is_empty()
    }

    /// Returns the trie node for a prefix, creating it if needed.
    fn node(&mut self, prefix: &str) -> usize {
        let mut index = 0;
        let mut length = 0;
        for segment in segments(prefix) {
            length += 1 + segment.len();
            index = match self.nodes[index].children.get(segment) {
                Some(child) => *child,
                None => {
                    let new = self.free.pop().unwrap_or(self.nodes.len());
                    self.nodes[index].children.insert(segment.into(), new);
                    let node = Node {
                        children: HashMap::default(),
                        values: Vec::new(),
                        parent: index,
                        length,
                    };
                    match self.nodes.get_mut(new) {
                        Some(slot) => *slot = node,
                        None => self.nodes.push(node),
                    }
                    new
                }
            };
        }
        index
    }

    /// Sorts the values of each path by precedence.
    pub(super) fn sort(&mut self, key: impl Fn(&T) -> (Specificity, usize)) {
        for values in self.exact.values_mut() {
            values.sort_by_key(&key);
        }
        for node in &mut self.nodes {
            node.values.sort_by_key(&key);
        }
        let rank = |pattern: &PathPattern| std::cmp::Reverse(pattern.rank());
        self.patterns
            .sort_by_key(|(pattern, value)| (rank(pattern), key(value)));
    }

    /// The first value that matches the path and that `accept` approves, with the length of its matched prefix.
    pub(super) fn find<'t>(
        &'t self,
        path: &str,
        accept: impl Fn(&T) -> bool,
    ) -> Option<(&'t T, usize)> {
        let first = |values: &'t [T]| values.iter().find(|value| accept(value));
        let exact = self.exact.get(path).and_then(|values| first(values));
        if let Some(value) = exact {
            return Some((value, path.len()));
        }
        let mut index = self.deepest_node(path);
        while index != 0 {
            let node = &self.nodes[index];
            if let Some(value) = first(&node.values) {
                return Some((value, node.length));
            }
            index = node.parent;
        }
        let mut patterns = self.patterns.iter();
        let matched = patterns.find(|(pattern, value)| accept(value) && pattern.matches(path));
        let catch_all = || first(&self.nodes[0].values);
        Some((matched.map(|(_, value)| value).or_else(catch_all)?, 0))
    }

    /// Each value with its matcher, in arbitrary order.
    pub(super) fn entries(&self) -> Vec<(PathMatcher, &T)> {
        let mut all = Vec::from_iter(
            self.patterns
                .iter()
                .map(|(pattern, value)| (PathMatcher::Pattern(pattern.clone()), value)),
        );
        for (path, values) in &self.exact {
            all.extend(
                values
                    .iter()
                    .map(|value| (PathMatcher::Exact(path.clone()), value)),
            );
        }
        let mut open = vec![(String::new(), &self.nodes[0])];
        while let Some((prefix, node)) = open.pop() {
            all.extend(
                node.values
                    .iter()
                    .map(|value| (PathMatcher::Prefix(prefix.as_str().into()), value)),
            );
            open.extend(
                node.children
                    .iter()
                    .map(|(segment, child)| (format!("{prefix}/{segment}"), &self.nodes[*child])),
            );
        }
        all
    }

    fn deepest_node(&self, path: &str) -> usize {
        let mut index = 0;
        for segment in segments(path) {
            match self.nodes[index].children.get(segment) {
                Some(child) => index = *child,
                None => break,
            }
        }
        index
    }
}

/// The segments of a path; empty if it does not start with a slash.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.strip_prefix('/')
        .into_iter()
        .flat_map(|rest| rest.split('/'))
}

impl PathMatcher {
    /// Says how a path differs, unless it matches.
    pub(super) fn unmet(&self, path: &str) -> Option<String> {
        self.match_len(path).is_none().then(|| match self {
            Self::Exact(exact) => format!("the path {path} is not exactly {exact}"),
            Self::Prefix(prefix) => {
                format!("the path {path} is neither {prefix} nor below {prefix}/")
            }
            Self::Pattern(PathPattern::Start(start, _)) => {
                format!("the path {path} does not start with the literal {start}")
            }
            Self::Pattern(PathPattern::Grpc { .. }) => {
                format!("{path} is another gRPC service or method")
            }
            Self::Pattern(PathPattern::Regex(..)) | Self::Any => {
                format!("the path {path} does not match the regular expression as a whole")
            }
        })
    }

    /// Whether every path matches.
    pub(super) fn is_any(&self) -> bool {
        match self {
            Self::Any => true,
            Self::Pattern(PathPattern::Start(start, _)) => matches!(&**start, "" | "/"),
            Self::Exact(_) | Self::Prefix(_) | Self::Pattern(_) => false,
        }
    }

    /// If the path matches, returns the length of the matched prefix without a trailing slash.
    pub(super) fn match_len(&self, path: &str) -> Option<usize> {
        match self {
            Self::Exact(exact) => (**exact == *path).then_some(path.len()),
            Self::Prefix(prefix) => {
                let rest = path.strip_prefix(&**prefix)?;
                (rest.is_empty() || rest.starts_with('/')).then_some(prefix.len())
            }
            Self::Pattern(PathPattern::Start(start, _)) => path
                .starts_with(&**start)
                .then_some(start.trim_end_matches('/').len()),
            Self::Pattern(pattern) => pattern.matches(path).then_some(0),
            Self::Any => Some(0),
        }
    }
}

impl PathPattern {
    fn rank(&self) -> PatternRank {
        let (Self::Regex(_, rank) | Self::Grpc { rank, .. } | Self::Start(_, rank)) = self;
        *rank
    }

    fn matches(&self, path: &str) -> bool {
        match self {
            Self::Regex(pattern, _) => pattern.matches(path.as_bytes()),
            Self::Start(start, _) => path.starts_with(&**start),
            Self::Grpc {
                service, method, ..
            } => {
                let parts = path.strip_prefix('/').and_then(|path| path.split_once('/'));
                parts.is_some_and(|(s, m)| {
                    !m.contains('/') && service.matches(s) && method.matches(m)
                })
            }
        }
    }
}

impl NameMatcher {
    fn matches(&self, name: &str) -> bool {
        match self {
            Self::Any => !name.is_empty(),
            Self::Exact(expected) => **expected == *name,
            Self::Pattern(pattern) => pattern.matches(name.as_bytes()),
        }
    }
}

/// A literal prefix of every path that the regex can match. A shorter prefix is always safe.
pub(super) fn literal_prefix(expression: &str) -> &str {
    const SPECIAL: [char; 13] = [
        '\\', '.', '+', '*', '?', '(', ')', '[', ']', '{', '}', '^', '$',
    ];
    if expression.contains('|') || expression.starts_with('^') {
        return "";
    }
    let end = expression.find(SPECIAL).unwrap_or(expression.len());
    let literal = &expression[..end];
    // A character whose quantifier allows zero repetitions is not part of the prefix.
    match expression[end..].starts_with(['*', '?', '{']) {
        true => {
            let last = literal.char_indices().next_back();
            last.map_or("", |(index, _)| &literal[..index])
        }
        false => literal,
    }
}
