// SPDX-License-Identifier: Apache-2.0
//! Linkerd's releases, as far as they differ for Culvert.

/// A range of releases, from the named one to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    Unsupported,
    V2_14_10,
    /// Its proxy distinguishes a server's name from its identity.
    V2_15,
}

impl Release {
    /// Parses a version such as `stable-2.14.10`, `enterprise-2.16.1` or `edge-24.2.4`. `None` for any other tag.
    pub fn parse(version: &str) -> Option<Self> {
        let mut parts = version.split('-');
        let (oldest, next) = match parts.next()? {
            "edge" => ([23, 11, 1], [24, 2, 4]),
            "stable" | "enterprise" => ([2, 14, 10], [2, 15, 0]),
            _ => return None,
        };
        let numbers: Option<Vec<u32>> = parts
            .next()?
            .split('.')
            .map(|number| number.parse().ok())
            .collect();

        Some(match <[u32; 3]>::try_from(numbers?).ok()? {
            numbers if numbers < oldest => Self::Unsupported,
            numbers if numbers < next => Self::V2_14_10,
            _ => Self::V2_15,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_each_channel_are_compared_by_number() {
        for (version, release) in [
            ("stable-2.14.9", Some(Release::Unsupported)),
            ("edge-23.9.4", Some(Release::Unsupported)),
            ("stable-2.14.10", Some(Release::V2_14_10)),
            ("edge-24.2.3", Some(Release::V2_14_10)),
            ("edge-24.11.8", Some(Release::V2_15)),
            ("enterprise-2.15.1-1-fips", Some(Release::V2_15)),
            ("dev-1a2b3c", None),
            ("edge", None),
        ] {
            assert_eq!(Release::parse(version), release, "{version}");
        }
    }
}
