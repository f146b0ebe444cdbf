// SPDX-License-Identifier: Apache-2.0
//! Host matching for Istio resources (an exact name or a `*.` wildcard), and `exportTo` visibility.

use std::borrow::Cow;

use super::Host;
use crate::input::istio::endpoint::is_hostname;

/// Parses a wildcard host, `*` or `*.suffix`. Returns None for anything else.
pub(crate) fn parse_wildcard(text: &str) -> Option<Host> {
    let text = text.to_ascii_lowercase();
    let suffix = text.strip_prefix("*.");
    (text == "*" || suffix.is_some_and(is_hostname)).then(|| text.into())
}

/// The names that match a host, from the most specific (the host itself) to `*`.
pub(crate) fn matching_names(host: &str) -> impl Iterator<Item = Cow<'_, str>> {
    let dots = host.match_indices('.');
    let wildcards = dots.map(|(dot, _)| Cow::Owned(format!("*{}", &host[dot..])));
    let exact = std::iter::once(Cow::Borrowed(host));
    exact
        .chain(wildcards)
        .chain(std::iter::once(Cow::Borrowed("*")))
}

/// The wildcards by which an index finds an exact host. Longer ones are left out, so that the size of its keys is bounded.
pub(crate) fn indexed_domains(host: &str) -> impl Iterator<Item = String> {
    const MAX_LABELS: usize = 8;
    let dots = host.rmatch_indices('.').take(MAX_LABELS);
    dots.map(|(dot, _)| format!("*{}", &host[dot..]))
}

/// How specifically a name matches a host: greater is more specific. None if it does not match.
pub(crate) fn specificity(name: &str, host: &str) -> Option<usize> {
    match name.strip_prefix('*') {
        None => (*name == *host).then_some(usize::MAX),
        Some(suffix) => {
            (host.len() > suffix.len() && host.ends_with(suffix)).then_some(suffix.len())
        }
    }
}

/// Whether an object in the namespace `own` with this `exportTo` is visible in `namespace`.
pub(crate) fn is_exported(export_to: &[String], own: &str, namespace: &str) -> bool {
    export_to.is_empty()
        || export_to.iter().any(|to| match to.as_str() {
            "*" => true,
            "." => own == namespace,
            to => to == namespace,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_matches_its_own_name_and_broader_wildcards() {
        let names: Vec<_> = matching_names("a.shop.com").collect();
        assert_eq!(names, ["a.shop.com", "*.shop.com", "*.com", "*"]);
        let scores: Vec<_> = names
            .iter()
            .map(|name| specificity(name, "a.shop.com"))
            .collect();
        assert_eq!(scores, [Some(usize::MAX), Some(9), Some(4), Some(0)]);
        for other in ["b.shop.com", "*.a.shop.com", "*.shop.org"] {
            assert_eq!(specificity(other, "a.shop.com"), None, "{other}");
        }
        assert_eq!(specificity("*.shop.com", ".shop.com"), None);
        assert_eq!(parse_wildcard("*.Shop.com").as_deref(), Some("*.shop.com"));
        assert_eq!(parse_wildcard("*").as_deref(), Some("*"));
        for invalid in ["a", "*a", "*.*", "a.*", "*."] {
            assert_eq!(parse_wildcard(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn export_to_controls_visibility() {
        let visible = |export_to: &[&str], namespace: &str| {
            let export_to: Vec<_> = export_to.iter().map(|to| (*to).to_owned()).collect();
            is_exported(&export_to, "own", namespace)
        };
        assert!(
            visible(&[], "a")
                && visible(&["*"], "a")
                && visible(&["."], "own")
                && visible(&["a"], "a")
        );
        assert!(!visible(&["."], "a") && !visible(&["~"], "own") && !visible(&["b"], "a"));
    }
}
