// SPDX-License-Identifier: Apache-2.0
//! Path templates: `{*}` matches exactly one non-empty segment, `{**}` matches any string, including slashes and the
//! empty string. As in Istio, `{**}` must be the last operator, and an operator must be a whole segment.

/// Maximum length of a template, in bytes.
const MAX_TEMPLATE_LEN: usize = 2048;

/// A validated path template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    /// The segments before `{**}`, or all segments if there is no `{**}`.
    head: Box<[Segment]>,
    /// The suffix after `{**}`, with its leading slash; `None` if there is no `{**}`.
    tail: Option<Box<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Segment {
    Literal(Box<str>),
    Wildcard,
}

/// Why a template is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("it is longer than {MAX_TEMPLATE_LEN} bytes")]
    TooLong,
    #[error("it does not begin with a slash")]
    Relative,
    #[error("an operator follows {{**}}")]
    AfterAny,
    #[error("a literal segment contains a brace or an asterisk")]
    Segment,
    #[error("it has an empty segment")]
    Empty,
}

impl Template {
    /// Parses a template.
    ///
    /// # Errors
    /// If the text is not a valid template.
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        if text.len() > MAX_TEMPLATE_LEN {
            return Err(TemplateError::TooLong);
        }
        let rest = text.strip_prefix('/').ok_or(TemplateError::Relative)?;
        let mut head = Vec::new();
        let mut tail: Option<String> = None;
        let mut segments = rest.split('/').peekable();
        while let Some(segment) = segments.next() {
            let is_last = segments.peek().is_none();
            match (segment, &mut tail) {
                ("{*}" | "{**}", Some(_)) => return Err(TemplateError::AfterAny),
                ("{**}", None) => tail = Some(String::new()),
                ("{*}", None) => head.push(Segment::Wildcard),
                (literal, _) if literal.contains(['{', '}', '*']) => {
                    return Err(TemplateError::Segment);
                }
                // A trailing slash is part of the path.
                ("", _) if !is_last => return Err(TemplateError::Empty),
                (literal, None) => head.push(Segment::Literal(literal.into())),
                (literal, Some(tail)) => {
                    tail.push('/');
                    tail.push_str(literal);
                }
            }
        }
        Ok(Self {
            head: head.into(),
            tail: tail.map(Into::into),
        })
    }

    /// Whether a path, without its query, matches.
    pub fn matches(&self, path: &str) -> bool {
        let mut rest = path;
        for segment in &self.head {
            let Some(after) = rest.strip_prefix('/') else {
                return false;
            };
            let end = after.find('/').unwrap_or(after.len());
            let (current, remainder) = after.split_at(end);
            let matched = match segment {
                Segment::Literal(literal) => current == &**literal,
                Segment::Wildcard => !current.is_empty(),
            };
            if !matched {
                return false;
            }
            rest = remainder;
        }
        match &self.tail {
            None => rest.is_empty(),
            Some(tail) => rest
                .strip_prefix('/')
                .is_some_and(|rest| rest.ends_with(&**tail)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn operators_match_segments() {
        for (template, matching, others) in [
            (
                "/foo/{*}",
                &["/foo/bar", "/foo/bar.txt"][..],
                &["/foo", "/foo/", "/foo/a/b", "/food/a"][..],
            ),
            (
                "/foo/{*}/bar",
                &["/foo/x/bar"],
                &["/foo//bar", "/foo/x/y/bar", "/foo/x/bar/"],
            ),
            ("/foo/{*}/", &["/foo/x/"], &["/foo/x", "/foo//"]),
            (
                "/foo/{**}",
                &["/foo/", "/foo/a", "/foo/a/b/"],
                &["/foo", "/fo/a"],
            ),
            (
                "/foo/{**}/",
                &["/foo/a/", "/foo/a/b/", "/foo//"],
                &["/foo/a", "/foo/"],
            ),
            (
                "/foo/{*}/bar/{**}",
                &["/foo/x/bar/", "/foo/x/bar/y/z"],
                &["/foo/x/bar", "/foo/bar/y"],
            ),
            (
                "/{**}/end",
                &["/a/end", "/a/b/end", "//end"],
                &["/end", "/a/end/", "/a/bend"],
            ),
            ("/{*}", &["/a"], &["/", "/a/"]),
            ("/{**}", &["/", "/a/b"], &["", "*"]),
        ] {
            let parsed = Template::parse(template).unwrap();
            for path in matching {
                assert!(parsed.matches(path), "{template} {path}");
            }
            for path in others {
                assert!(!parsed.matches(path), "{template} {path}");
            }
        }
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for (text, error) in [
            ("foo/{*}", TemplateError::Relative),
            ("", TemplateError::Relative),
            ("/{**}/{*}", TemplateError::AfterAny),
            ("/{**}/{**}", TemplateError::AfterAny),
            ("/a{*}", TemplateError::Segment),
            ("/{*}b", TemplateError::Segment),
            ("/{a}", TemplateError::Segment),
            ("/{*}/*", TemplateError::Segment),
            ("/a//{*}", TemplateError::Empty),
        ] {
            assert_eq!(Template::parse(text), Err(error), "{text}");
        }
    }

    proptest! {
        #[test]
        fn matching_agrees_with_a_regex(
            segments in prop::collection::vec(prop_oneof![Just("{*}"), Just("a"), Just("b.")], 0..4),
            any in any::<bool>(),
            suffix in prop::collection::vec(prop_oneof![Just("a"), Just("c")], 0..3),
            path in "(/[ab.c]{0,2}){0,5}",
        ) {
            let mut all = segments;
            if any {
                all.push("{**}");
                all.extend(suffix);
            }
            let text = format!("/{}", all.join("/"));
            let mut pattern = regex::escape(&text);
            for (operator, expansion) in [(r"\{\*\*\}", ".*"), (r"\{\*\}", "[^/]+")] {
                pattern = pattern.replace(operator, expansion);
            }
            let oracle = regex::Regex::new(&format!("^(?:{pattern})$")).unwrap();
            let template = Template::parse(&text).unwrap();
            prop_assert_eq!(template.matches(&path), oracle.is_match(&path), "{} {}", text, path);
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in "[/{}*a]{0,12}", path in "[/{}*a]{0,12}") {
            if let Ok(template) = Template::parse(&text) {
                let _ = template.matches(&path);
            }
        }
    }
}
