// SPDX-License-Identifier: Apache-2.0
//! The query parameters of a tap: its limits, the filters on peers, and the proxy's own filters.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::peers::{Peers, Selector};

const KEYS: &str = "resource, from, to, limit, seconds, max_rps, follow";
const DEFAULT_MAX_EVENTS: u64 = 1000;
const DEFAULT_DURATION: Duration = Duration::from_secs(60);

/// Why a query parameter is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParamError {
    UnknownKey,
    InvalidValue,
}

/// The parameters that only one kind of tap has.
pub trait TapFilter: Default + Send + 'static {
    /// The keys, for error messages.
    const KEYS: &str;

    /// # Errors
    /// The key is not one of [`Self::KEYS`], or the value is invalid.
    fn set(&mut self, key: &str, value: &str) -> Result<(), ParamError>;
}

/// The parameters of a tap. An event must match all filters that are set.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TapParams<F> {
    pub filter: F,
    /// The client or the server.
    resource: Option<Selector>,
    from: Option<Selector>,
    to: Option<Selector>,
    max_events: Option<u64>,
    duration: Option<Duration>,
    pub(super) max_rps: Option<u64>,
    /// The stream has status lines, and no default limits.
    pub(super) follow: bool,
}

impl<F: TapFilter> TapParams<F> {
    /// Parses the query parameters.
    ///
    /// # Errors
    /// Names the unknown key or the invalid value.
    pub fn parse(query: &[(String, String)]) -> Result<Self, String> {
        let mut params = Self::default();
        for (key, value) in query {
            params.set(key, value).map_err(|error| match error {
                ParamError::InvalidValue => format!("invalid parameter {key}={value}"),
                ParamError::UnknownKey => {
                    let own = F::KEYS;
                    format!("unknown parameter {key:?}, expected one of {own}, {KEYS}")
                }
            })?;
        }
        Ok(params)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), ParamError> {
        let selector = || Selector::parse(value).ok_or(ParamError::InvalidValue);
        let number = |range: RangeInclusive<u64>| {
            let number = value.parse().ok().filter(|number| range.contains(number));
            number.ok_or(ParamError::InvalidValue)
        };
        match key {
            "resource" => self.resource = Some(selector()?),
            "from" => match selector()? {
                Selector::Service(..) => return Err(ParamError::InvalidValue),
                client => self.from = Some(client),
            },
            "to" => self.to = Some(selector()?),
            "limit" => self.max_events = Some(number(1..=100_000)?),
            "seconds" => self.duration = Some(Duration::from_secs(number(1..=600)?)),
            "max_rps" => self.max_rps = Some(number(1..=u64::MAX)?),
            "follow" => self.follow = value.parse().map_err(|_| ParamError::InvalidValue)?,
            _ => return self.filter.set(key, value),
        }
        Ok(())
    }

    /// The tap ends after this many events.
    pub(super) fn max_events(&self) -> u64 {
        let default = (!self.follow).then_some(DEFAULT_MAX_EVENTS);
        self.max_events.or(default).unwrap_or(u64::MAX)
    }

    /// The tap ends after this time at the latest.
    pub(super) fn duration(&self) -> Duration {
        let default = (!self.follow).then_some(DEFAULT_DURATION);
        self.duration.or(default).unwrap_or(Duration::MAX)
    }

    pub(super) fn matches(&self, peers: &Peers<'_>) -> bool {
        let is_client = |selector: &Selector| selector.matches_client(peers);
        let is_server = |selector: &Selector| selector.matches_server(peers);
        let is_either = |selector: &Selector| is_client(selector) || is_server(selector);
        self.resource.as_ref().is_none_or(is_either)
            && self.from.as_ref().is_none_or(is_client)
            && self.to.as_ref().is_none_or(is_server)
    }
}
