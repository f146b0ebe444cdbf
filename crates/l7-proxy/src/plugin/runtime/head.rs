// SPDX-License-Identifier: Apache-2.0
//! A header map as a guest sees it: pseudo-headers first, and `host` as another name for `:authority`.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use wasm::{Pair, Status};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pseudo {
    Authority,
    Path,
    Method,
    Scheme,
    Status,
}

/// In Envoy's order.
const PSEUDO_HEADERS: [(Pseudo, &str); 5] = [
    (Pseudo::Authority, ":authority"),
    (Pseudo::Path, ":path"),
    (Pseudo::Method, ":method"),
    (Pseudo::Scheme, ":scheme"),
    (Pseudo::Status, ":status"),
];

/// The headers or trailers of one message.
#[derive(Debug, Default)]
pub(crate) struct Head {
    pseudo: [Option<HeaderValue>; PSEUDO_HEADERS.len()],
    pub(crate) headers: HeaderMap,
    /// Whether a guest has changed anything.
    pub(crate) is_edited: bool,
    /// Whether a guest has changed a pseudo-header.
    pub(crate) is_pseudo_edited: bool,
}

enum Name {
    Pseudo(Pseudo),
    Regular(HeaderName),
}

impl Name {
    fn parse(name: &[u8]) -> Option<Self> {
        if name.starts_with(b":") {
            let mut all = PSEUDO_HEADERS.into_iter();
            let found = all.find(|(_, text)| text.as_bytes().eq_ignore_ascii_case(name));
            return found.map(|(pseudo, _)| Self::Pseudo(pseudo));
        }
        Some(match HeaderName::from_bytes(name).ok()? {
            header::HOST => Self::Pseudo(Pseudo::Authority),
            name => Self::Regular(name),
        })
    }
}

fn parse_pair((name, value): Pair<'_>) -> Result<(Name, HeaderValue), Status> {
    let value = HeaderValue::from_bytes(value.trim_ascii()).ok();
    Name::parse(name).zip(value).ok_or(Status::BadArgument)
}

impl Head {
    pub(crate) fn new(headers: HeaderMap) -> Self {
        Self {
            headers,
            ..Self::default()
        }
    }

    pub(super) fn from_pairs(pairs: &[Pair<'_>]) -> Result<Self, Status> {
        let mut head = Self {
            is_edited: true,
            is_pseudo_edited: true,
            ..Self::default()
        };
        pairs.iter().try_for_each(|pair| head.add(*pair))?;
        Ok(head)
    }

    pub(crate) fn pseudo(&self, name: Pseudo) -> Option<&HeaderValue> {
        self.pseudo[name as usize].as_ref()
    }

    pub(crate) fn set_pseudo(&mut self, name: Pseudo, value: Option<HeaderValue>) {
        self.pseudo[name as usize] = value;
    }

    pub(super) fn len(&self) -> usize {
        let hidden = usize::from(self.headers.contains_key(header::HOST));
        self.pseudo.iter().flatten().count() + self.headers.len() - hidden
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Pair<'_>> {
        let pseudo = PSEUDO_HEADERS.iter().zip(&self.pseudo);
        let pseudo = pseudo.filter_map(|((_, name), value)| Some((*name, value.as_ref()?)));
        let regular = self
            .headers
            .iter()
            .filter(|(name, _)| *name != header::HOST);
        let all = pseudo.chain(regular.map(|(name, value)| (name.as_str(), value)));
        all.map(|(name, value)| (name.as_bytes(), value.as_bytes()))
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let value = match Name::parse(name)? {
            Name::Pseudo(name) => self.pseudo(name),
            Name::Regular(name) => self.headers.get(name),
        };
        value.map(HeaderValue::as_bytes)
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.get(name.as_bytes())?).ok()
    }

    /// A pseudo-header has one value, which this replaces.
    pub(super) fn add(&mut self, pair: Pair<'_>) -> Result<(), Status> {
        match parse_pair(pair)? {
            (Name::Pseudo(name), value) => self.edit_pseudo(name, Some(value)),
            (Name::Regular(name), value) => {
                let appended = self.headers.try_append(name, value);
                appended.map_err(|_| Status::BadArgument)?;
            }
        }
        self.is_edited = true;
        Ok(())
    }

    pub(super) fn replace(&mut self, pair: Pair<'_>) -> Result<(), Status> {
        match parse_pair(pair)? {
            (Name::Pseudo(name), value) => self.edit_pseudo(name, Some(value)),
            (Name::Regular(name), value) => {
                let inserted = self.headers.try_insert(name, value);
                inserted.map_err(|_| Status::BadArgument)?;
            }
        }
        self.is_edited = true;
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        match Name::parse(name) {
            Some(Name::Pseudo(name)) => self.edit_pseudo(name, None),
            Some(Name::Regular(name)) => drop(self.headers.remove(name)),
            None => return,
        }
        self.is_edited = true;
    }

    fn edit_pseudo(&mut self, name: Pseudo, value: Option<HeaderValue>) {
        self.set_pseudo(name, value);
        self.is_pseudo_edited = true;
    }
}

impl l7_rules::attributes::Headers for Head {
    fn pairs(&self) -> Box<dyn Iterator<Item = Pair<'_>> + '_> {
        Box::new(self.iter())
    }
}
