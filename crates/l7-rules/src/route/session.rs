// SPDX-License-Identifier: Apache-2.0
//! Session persistence: routes a client back to the endpoint that served it before.
//!
//! The client keeps a token in a cookie or header, with hashes of the destination and the endpoint, and two timestamps.
//! The token reveals no address. It is only compared with endpoints that the load balancer could pick anyway, so a
//! forged token can select nothing but another endpoint of the same service.
//!
//! ```text
//! token = base64url( version 1 | destination, 8 bytes | endpoint, 8 | created, 4 | last used, 4 )   Unix seconds, big-endian
//! ```

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use mesh::Endpoint;
use proto::waypoint::SessionPersistence;
use proto::waypoint::session_persistence::Carrier as Wire;
use xxhash_rust::xxh64::Xxh64;

use crate::route::filters::headers::modifiable_header;
use crate::route::{Destination, RuleName};
use crate::validate::cookie_values;

/// Seconds since the epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnixTime(pub u32);

/// A rule's session persistence configuration.
#[derive(Debug, Clone)]
pub struct Session {
    carrier: Carrier,
    absolute_timeout: Option<u32>,
    idle_timeout: Option<u32>,
}

#[derive(Debug, Clone)]
enum Carrier {
    Cookie {
        name: Box<str>,
        path: Box<str>,
        /// Whether the cookie has the absolute timeout as its `Max-Age`.
        has_max_age: bool,
    },
    Header(HeaderName),
}

/// A decoded session token: the destination and endpoint that a client is pinned to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionPin {
    destination: u64,
    endpoint: u64,
    created: UnixTime,
    last_used: UnixTime,
}

const VERSION: u8 = 1;
const TOKEN_BYTES: usize = 25;
const ENCODED_LEN: usize = TOKEN_BYTES.div_ceil(3) * 4 - 2;

impl Session {
    pub(crate) fn compile(wire: &SessionPersistence, rule: &RuleName) -> Result<Self, String> {
        let seconds = |kind: &str, given: Option<_>| match given {
            None => Ok(None),
            Some(given) => match Duration::try_from(given) {
                Ok(time) => Ok(u32::try_from(time.as_secs()).ok().filter(|time| *time > 0)),
                Err(_) => Err(format!(
                    "session persistence: the {kind} timeout is not a valid duration"
                )),
            },
        };
        let name = match wire.name.as_str() {
            "" => format!(
                "culvert-{:016x}",
                hash(&[&rule.namespace, &rule.route, &rule.rule].map(|part| part.as_bytes()))
            ),
            name => name.to_owned(),
        };
        let invalid = |cause: String| format!("session persistence: {cause}");
        let carrier = match Wire::try_from(wire.carrier) {
            Ok(Wire::Cookie) => {
                // A cookie name has the syntax of a header name (RFC 6265 §4.1.1), but is case-sensitive.
                let token = HeaderName::from_bytes(name.as_bytes());
                token.map_err(|_| invalid(format!("{name:?} is not a valid cookie name")))?;
                let path = match wire.cookie_path.as_str() {
                    "" => "/",
                    path => path,
                };
                if !path
                    .bytes()
                    .all(|byte| byte.is_ascii_graphic() && byte != b';')
                {
                    return Err(invalid(format!("{path:?} is not a valid cookie path")));
                }
                Carrier::Cookie {
                    name: name.into(),
                    path: path.into(),
                    has_max_age: !wire.session_cookie,
                }
            }
            Ok(Wire::Header) => {
                let header =
                    modifiable_header(&name).map_err(|error| invalid(error.to_string()))?;
                if [header::COOKIE, header::SET_COOKIE].contains(&header) {
                    return Err(invalid(format!("{header} is reserved for cookies")));
                }
                Carrier::Header(header)
            }
            Err(_) => {
                return Err(invalid(format!(
                    "carrier {} is not supported",
                    wire.carrier
                )));
            }
        };
        Ok(Self {
            carrier,
            absolute_timeout: seconds("absolute", wire.absolute_timeout)?,
            idle_timeout: seconds("idle", wire.idle_timeout)?,
        })
    }

    /// The client's session, if the request has a valid token that has not expired.
    pub fn read(&self, headers: &HeaderMap, now: UnixTime) -> Option<SessionPin> {
        let pin = match &self.carrier {
            Carrier::Header(name) => SessionPin::decode(headers.get(name)?.as_bytes()),
            Carrier::Cookie { name, .. } => {
                cookie_values(headers, name).find_map(SessionPin::decode)
            }
        }?;
        let is_expired = |since: UnixTime, limit: Option<u32>| {
            limit.is_some_and(|limit| now.0.saturating_sub(since.0) >= limit)
        };
        // A token with a timestamp in the future was not issued here.
        let is_past = pin.created <= now && pin.last_used <= now;
        (is_past
            && !is_expired(pin.created, self.absolute_timeout)
            && !is_expired(pin.last_used, self.idle_timeout))
        .then_some(pin)
    }

    /// Adds a session token to the response, unless the client's is still current. `pin` is the result of
    /// [`Self::read`].
    pub fn write(
        &self,
        pin: Option<SessionPin>,
        destination: &Destination,
        endpoint: &Endpoint,
        now: UnixTime,
        headers: &mut HeaderMap,
    ) {
        let current = pin
            .filter(|pin| pin.matches_destination(destination) && pin.matches_endpoint(endpoint));
        // Refresh only after 25 % of the idle timeout, so a session may expire up to 25 % early.
        let is_fresh = |pin: SessionPin| {
            self.idle_timeout
                .is_none_or(|idle| now.0.saturating_sub(pin.last_used.0) < idle.div_ceil(4))
        };
        if current.is_some_and(is_fresh) {
            return;
        }
        let created = current.map_or(now, |pin| pin.created);
        let token = SessionPin {
            destination: destination_hash(destination),
            endpoint: endpoint_hash(endpoint),
            created,
            last_used: now,
        }
        .encode();
        let (name, value) = match &self.carrier {
            Carrier::Header(name) => (name.clone(), token),
            Carrier::Cookie {
                name,
                path,
                has_max_age,
            } => {
                let age = self
                    .absolute_timeout
                    .filter(|_| *has_max_age)
                    .map(|absolute| absolute - now.0.saturating_sub(created.0).min(absolute));
                let age = age.map_or(String::new(), |age| format!("; Max-Age={age}"));
                let cookie = format!("{name}={token}; Path={path}; HttpOnly; SameSite=Lax{age}");
                (header::SET_COOKIE, cookie)
            }
        };
        if let Ok(value) = HeaderValue::try_from(value.into_bytes()) {
            match self.carrier {
                Carrier::Header(_) => drop(headers.insert(name, value)),
                Carrier::Cookie { .. } => drop(headers.try_append(name, value)),
            }
        }
    }
}

impl SessionPin {
    /// Whether the session is pinned to this destination.
    pub fn matches_destination(&self, destination: &Destination) -> bool {
        self.destination == destination_hash(destination)
    }

    /// Whether the session is pinned to this endpoint.
    pub fn matches_endpoint(&self, endpoint: &Endpoint) -> bool {
        self.endpoint == endpoint_hash(endpoint)
    }

    fn encode(self) -> String {
        let mut bytes = [0; TOKEN_BYTES];
        bytes[0] = VERSION;
        bytes[1..9].copy_from_slice(&self.destination.to_be_bytes());
        bytes[9..17].copy_from_slice(&self.endpoint.to_be_bytes());
        bytes[17..21].copy_from_slice(&self.created.0.to_be_bytes());
        bytes[21..].copy_from_slice(&self.last_used.0.to_be_bytes());
        BASE64.encode(bytes)
    }

    fn decode(token: &[u8]) -> Option<Self> {
        // Bounds the work of decoding, and admits only the canonical encoding.
        if token.len() != ENCODED_LEN {
            return None;
        }
        let bytes = BASE64.decode(token).ok()?;
        let bytes: [u8; TOKEN_BYTES] = bytes.try_into().ok()?;
        let u64_at = |at: usize| Some(u64::from_be_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
        let u32_at = |at: usize| Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        (bytes[0] == VERSION).then_some(Self {
            destination: u64_at(1)?,
            endpoint: u64_at(9)?,
            created: UnixTime(u32_at(17)?),
            last_used: UnixTime(u32_at(21)?),
        })
    }
}

/// Stable across processes of this version, so that sessions survive a waypoint restart.
fn hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = Xxh64::new(u64::from(VERSION));
    for part in parts {
        hasher.update(part);
        hasher.update(&[0]);
    }
    hasher.digest()
}

fn destination_hash(to: &Destination) -> u64 {
    let port = to.port.to_be_bytes();
    hash(&[to.namespace.as_bytes(), to.hostname.as_bytes(), &port])
}

fn endpoint_hash(endpoint: &Endpoint) -> u64 {
    hash(&[endpoint.workload.as_bytes(), &endpoint.port.to_be_bytes()])
}

#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod tests;
