// SPDX-License-Identifier: Apache-2.0
//! Image references, `[registry/]repository[:tag][@sha256:digest]`, with Docker's defaults.

use http_client::url;

use crate::error::FetchError;

const DOCKER_HUB: &str = "index.docker.io";

/// The parts of an image's name.
#[derive(Debug, PartialEq, Eq)]
pub struct Reference {
    pub registry: String,
    pub repository: String,
    pub tag: String,
    /// Hexadecimal. It takes precedence over the tag.
    pub sha256: Option<String>,
}

impl Reference {
    /// # Errors
    /// If a part is not valid.
    pub fn parse(text: &str) -> Result<Self, FetchError> {
        let invalid = FetchError::InvalidUrl;
        let (name, sha256) = match text.split_once('@') {
            Some((name, digest)) => {
                let problem = invalid("the digest is not sha256: and 64 hexadecimal digits");
                (name, Some(parse_digest(digest).ok_or(problem)?.to_owned()))
            }
            None => (text, None),
        };
        let (registry, path) = match name.split_once('/') {
            Some(("docker.io", path)) => (DOCKER_HUB, path),
            Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (host, path),
            _ => (DOCKER_HUB, name),
        };
        let (path, tag) = path.split_once(':').unwrap_or((path, "latest"));
        let is_name = |name: &str| {
            let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            !name.is_empty() && !name.starts_with('.') && name.bytes().all(is_name_byte)
        };
        if registry.contains(['?', '#']) || url::parse(&format!("https://{registry}/")).is_none() {
            return Err(invalid("the registry is not a host with an optional port"));
        }
        if !path.split('/').all(is_name) || !is_name(tag) {
            return Err(invalid("the repository or the tag is not a valid name"));
        }
        let is_official = registry == DOCKER_HUB && !path.contains('/');
        Ok(Self {
            registry: registry.to_owned(),
            repository: format!("{}{path}", if is_official { "library/" } else { "" }),
            tag: tag.to_owned(),
            sha256,
        })
    }
}

/// The digits of `sha256:digits`.
pub(super) fn parse_digest(digest: &str) -> Option<&str> {
    let digits = digest.strip_prefix("sha256:")?;
    let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    (digits.len() == 64 && digits.bytes().all(is_digit)).then_some(digits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_have_dockers_defaults() {
        let pinned = format!("r.test/a:v1@sha256:{}", "0".repeat(64));
        for (text, expected) in [
            ("a", "index.docker.io library/a latest"),
            ("docker.io/a:v1", "index.docker.io library/a v1"),
            ("team/a", "index.docker.io team/a latest"),
            ("localhost/a", "localhost a latest"),
            ("r:5000/a/b:1.2", "r:5000 a/b 1.2"),
            ("[fd00::1]:5000/a", "[fd00::1]:5000 a latest"),
            (&pinned, "r.test a v1"),
        ] {
            let image = Reference::parse(text).unwrap();
            let parts = format!("{} {} {}", image.registry, image.repository, image.tag);
            assert_eq!(parts, expected);
            assert_eq!(image.sha256.is_some(), text == pinned);
        }
        for text in [
            "",
            "r.test/",
            "r.test/a/../b",
            "r.test/a?b",
            "r.test?/a",
            "r.test:port/a",
            "r.test/a:",
            "r.test/a:v1/b",
            "r.test/a@sha256:00",
            "user:pw@r.test/a",
        ] {
            assert!(Reference::parse(text).is_err(), "{text}");
        }
    }
}
