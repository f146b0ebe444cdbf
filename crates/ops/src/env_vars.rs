// SPDX-License-Identifier: Apache-2.0
//! The settings of every daemon: environment variables, and flags that override them.
//!
//! A table of [`Variable`]s declares each setting, and [`help`] prints it. [`CommandLine`] turns flags into variables.
//! A [`Reader`] parses the variables and records the effective values. An invalid value yields the default so that
//! parsing can continue, and [`Reader::finish`] reports all errors together. An empty value counts as unset, except for
//! the getters of raw text and [`Reader::list`].

mod flags;
mod table;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

pub use self::flags::CommandLine;
pub(crate) use self::flags::environment;
pub use self::table::{Syntax, Variable, help, variable};
use crate::duration;
use crate::logging::{Format, LogConfig};

/// An invalid environment variable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VariableError {
    /// The variable's name, or `--flag (NAME)` if it has a flag.
    pub variable: String,
    /// What is wrong with it.
    pub reason: String,
}

/// All configuration errors, reported together so that one restart can fix them all.
#[derive(Debug, thiserror::Error)]
pub struct ConfigError {
    /// In the order in which variables were read.
    pub errors: Vec<VariableError>,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the configuration has {} error(s):", self.errors.len())?;
        for error in &self.errors {
            write!(f, "\n  {}: {}", error.variable, error.reason)?;
        }
        Ok(())
    }
}

/// Reads one daemon's settings.
pub struct Reader<'a> {
    table: &'static [Variable],
    variables: &'a BTreeMap<String, String>,
    effective: BTreeMap<String, String>,
    errors: Vec<VariableError>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for `variables`, with the defaults in `table`.
    pub fn new(table: &'static [Variable], variables: &'a BTreeMap<String, String>) -> Self {
        Self {
            table,
            variables,
            effective: BTreeMap::new(),
            errors: Vec::new(),
        }
    }

    /// Returns the effective values, with secrets redacted.
    ///
    /// # Errors
    /// Lists every invalid variable.
    pub fn finish(self) -> Result<BTreeMap<String, String>, ConfigError> {
        if self.errors.is_empty() {
            Ok(self.effective)
        } else {
            Err(ConfigError {
                errors: self.errors,
            })
        }
    }

    /// The default declared in the table. All getters that use a table default call this.
    ///
    /// # Panics
    /// If the variable is not in the table, which is a programming error.
    pub fn default_of(&self, name: &str) -> &'static str {
        self.declaration(name)
            .map(|variable| variable.default)
            .unwrap_or_else(|| unreachable!("{name} must be in the table of variables"))
    }

    /// Records a configuration error.
    pub fn add_error(&mut self, variable: &str, reason: &str) {
        self.errors.push(VariableError {
            variable: self.label(variable),
            reason: reason.to_owned(),
        });
    }

    /// Whether none of these variables has an error. Only then may their values be compared with each other.
    pub fn are_valid(&self, names: &[&str]) -> bool {
        let mut labels = names.iter().map(|name| self.label(name));
        labels.all(|label| self.errors.iter().all(|error| error.variable != label))
    }

    /// Records a variable's effective value.
    pub fn set_effective(&mut self, variable: &str, value: &str) {
        self.effective.insert(variable.to_owned(), value.to_owned());
    }

    /// The raw value; `None` if it is not set.
    pub fn text(&mut self, name: &str) -> Option<String> {
        let value = self.raw(name).map(str::to_owned);
        if let Some(value) = &value {
            self.set_effective(name, value);
        }
        value
    }

    /// The raw value, or `default` if it is not set.
    pub fn text_or(&mut self, name: &str, default: &str) -> String {
        let value = self.raw(name).unwrap_or(default).to_owned();
        self.set_effective(name, &value);
        value
    }

    /// As [`Self::text_or`], with the table's default.
    pub fn text_with_default(&mut self, name: &str) -> String {
        self.text_or(name, self.default_of(name))
    }

    /// The raw value, which must be set and not empty.
    pub fn required(&mut self, name: &str) -> String {
        let value = self.text_or(name, "");
        if value.is_empty() {
            self.add_error(name, "is required");
        }
        value
    }

    /// The items between commas, trimmed. The default comes from the table; an empty value is an empty list.
    pub fn list(&mut self, name: &str) -> Vec<String> {
        let text = self.text_with_default(name);
        split_list(&text).map(str::to_owned).collect()
    }

    /// A value that must not appear in logs and dumps.
    pub fn secret(&mut self, name: &str) -> Option<String> {
        let value = self.raw(name).map(str::to_owned);
        if value.is_some() {
            self.set_effective(name, "(set)");
        }
        value
    }

    /// All variables with a prefix, keyed by the rest of their name.
    pub fn with_prefix(&self, prefix: &str) -> Vec<(String, String)> {
        self.variables
            .iter()
            .filter_map(|(name, value)| {
                Some((name.strip_prefix(prefix)?.to_owned(), value.clone()))
            })
            .filter(|(key, _)| !key.is_empty())
            .collect()
    }

    /// Like [`Self::with_prefix`], for secret HTTP headers: redacts the values and validates the header names.
    pub fn secrets_with_prefix(&mut self, prefix: &str) -> Vec<(String, String)> {
        let found = self.with_prefix(prefix);
        for (key, _) in &found {
            let name = format!("{prefix}{key}");
            self.set_effective(&name, "(set)");
            if http::HeaderName::from_bytes(key.as_bytes()).is_err() {
                self.add_error(
                    &name,
                    "the part after the prefix is not a valid header name",
                );
            }
        }
        found
    }

    /// Records an error if the variable is set to `value`.
    pub fn reject_value(&mut self, name: &str, value: &str, reason: &str) {
        if self.raw(name) == Some(value) {
            self.add_error(name, &format!("is {value}: {reason}"));
        }
    }

    /// Records an error if the variable is set to a value that is not in `allowed`.
    pub fn one_of(&mut self, name: &str, allowed: &[&str]) {
        if let Some(actual) = self.raw(name)
            && !allowed.contains(&actual)
        {
            self.add_error(
                name,
                &format!("{actual:?} is not one of {}", allowed.join(", ")),
            );
        }
    }

    /// One of the table's [`Syntax::OneOf`] values, or its default.
    pub fn choice(&mut self, name: &str) -> String {
        let choices = self.declaration(name).map_or(&[][..], Variable::choices);
        let default = self.default_of(name);
        self.value(name, |value| {
            let is_valid = value == default || choices.contains(&value);
            let invalid = || format!("is not one of {}", choices.join(", "));
            is_valid.then(|| value.to_owned()).ok_or_else(invalid)
        })
    }

    /// Parses a boolean and returns `yes` for true or `no` for false. The default comes from the table.
    pub fn select_by_bool<T>(&mut self, name: &str, yes: T, no: T) -> T {
        let default = self.default_of(name) == "true";
        let chosen = self.optional_bool(name).unwrap_or(default);
        self.set_effective(name, if chosen { "true" } else { "false" });
        if chosen { yes } else { no }
    }

    /// Parses `true` or `false`, if set.
    pub fn optional_bool(&mut self, name: &str) -> Option<bool> {
        self.parsed(name, |value| match value {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err("must be true or false".to_owned()),
        })
    }

    /// Parses an integer. The default comes from the table.
    pub fn number<T: FromStr>(&mut self, name: &str) -> T {
        self.value(name, parse_number)
    }

    /// Parses an integer that must be within `range`.
    pub fn number_within(&mut self, name: &str, range: RangeInclusive<u32>) -> u32 {
        let value = self.number(name);
        if range.contains(&value) {
            return value;
        }
        self.add_error(
            name,
            &format!(
                "{value} is not between {} and {}",
                range.start(),
                range.end()
            ),
        );
        *range.start()
    }

    /// Parses an integer, if set.
    pub fn optional_number<T: FromStr>(&mut self, name: &str) -> Option<T> {
        self.parsed(name, parse_number)
    }

    /// Parses a duration. The default comes from the table.
    pub fn duration(&mut self, name: &str) -> Duration {
        self.value(name, parse_duration)
    }

    /// Parses a duration, if set.
    pub fn optional_duration(&mut self, name: &str) -> Option<Duration> {
        self.parsed(name, parse_duration)
    }

    /// Parses a non-zero packet mark, in decimal or with a `0x` prefix.
    pub fn mark(&mut self, name: &str, default: u32) -> u32 {
        let parse = |value: &str| {
            let number = match value.strip_prefix("0x") {
                Some(hex) => u32::from_str_radix(hex, 16).ok(),
                None => value.parse().ok(),
            };
            number
                .filter(|mark| *mark != 0)
                .ok_or_else(|| "must be a packet mark other than 0".to_owned())
        };
        self.parsed(name, parse).unwrap_or(default)
    }

    /// A CPU quantity, in whole CPUs.
    pub fn quantity(&mut self, name: &str) -> Option<usize> {
        self.parsed(name, parse_quantity).filter(|cpus| *cpus > 0)
    }

    /// A number of threads, or a percentage of `cpus`.
    pub fn threads(&mut self, name: &str, cpus: usize) -> Option<usize> {
        self.parsed(name, |value| parse_threads(value, cpus))
    }

    /// Validates a control plane address, which must use TLS. A bare `host:port` means https.
    pub fn https(&mut self, name: &str, address: &str) -> String {
        let full = if address.contains("://") {
            address.to_owned()
        } else {
            format!("https://{address}")
        };
        let valid = full
            .parse::<http::Uri>()
            .is_ok_and(|uri| uri.scheme_str() == Some("https") && uri.host().is_some());
        if !valid && !address.is_empty() {
            self.add_error(
                name,
                &format!("{address:?} is not an https address such as https://istiod:15012"),
            );
        }
        full
    }

    /// The proxy's xDS node metadata: `ISTIO_META_*` as strings, `ISTIO_METAJSON_*` as JSON.
    pub fn metadata(&mut self) -> BTreeMap<String, serde_json::Value> {
        let mut metadata = BTreeMap::new();
        for (key, value) in self.with_prefix("ISTIO_META_") {
            metadata.insert(key, serde_json::Value::String(value));
        }
        for (key, value) in self.with_prefix("ISTIO_METAJSON_") {
            match serde_json::from_str(&value) {
                Ok(value) => {
                    metadata.insert(key, value);
                }
                Err(error) => self.add_error(
                    &format!("ISTIO_METAJSON_{key}"),
                    &format!("is not JSON: {error}"),
                ),
            }
        }
        metadata
    }

    /// Reads `LOG_FORMAT` and `RUST_LOG`.
    pub fn log(&mut self) -> LogConfig {
        let is_json = self.choice("LOG_FORMAT") == "json";
        LogConfig {
            format: if is_json { Format::Json } else { Format::Plain },
            filter: self.text_with_default("RUST_LOG"),
            base_directives: "",
        }
    }

    /// Parses a value with [`FromStr`]. The default comes from the table.
    pub fn parse<T: FromStr<Err: fmt::Display>>(&mut self, name: &str) -> T {
        self.value(name, parse_from_str)
    }

    /// Parses a value with [`FromStr`], if set.
    pub fn optional<T: FromStr<Err: fmt::Display>>(&mut self, name: &str) -> Option<T> {
        self.parsed(name, parse_from_str)
    }

    /// As [`Self::parsed`], with the table's default, which `parse` must accept.
    pub fn value<T>(&mut self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> T {
        let default = self.default_of(name);
        if self.raw(name).is_none() {
            self.set_effective(name, default);
        }
        let value = self.parsed(name, &parse).map_or_else(|| parse(default), Ok);
        value.unwrap_or_else(|reason| unreachable!("the default of {name} {reason}"))
    }

    /// Parses a value, if set. The error of `parse` continues a sentence that starts with the value.
    pub fn parsed<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        let actual = self.raw(name).filter(|value| !value.is_empty())?;
        match parse(actual) {
            Ok(value) => {
                self.set_effective(name, actual);
                Some(value)
            }
            Err(reason) => {
                self.add_error(name, &format!("{actual:?} {reason}"));
                None
            }
        }
    }

    fn declaration(&self, name: &str) -> Option<&'static Variable> {
        self.table.iter().find(|variable| variable.name == name)
    }

    fn raw(&self, name: &str) -> Option<&'a str> {
        self.variables.get(name).map(String::as_str)
    }

    fn label(&self, name: &str) -> String {
        match self.declaration(name).and_then(|variable| variable.flag) {
            Some(flag) => format!("--{flag} ({name})"),
            None => name.to_owned(),
        }
    }
}

/// The items between commas, trimmed, without empty ones.
pub fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

fn parse_from_str<T: FromStr<Err: fmt::Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error| format!("is invalid: {error}"))
}

fn parse_number<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse()
        .map_err(|_| "must be a whole number in range".to_owned())
}

/// [`duration::parse`], with an error for [`Reader::parsed`].
///
/// # Errors
/// If the text is not a duration.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    duration::parse(text)
        .ok_or_else(|| "is not a duration such as 500ms, 5s, 10m or 24h".to_owned())
}

/// Kubernetes CPU quantity, rounded up: `2`, `1.5`, `500m`.
fn parse_quantity(text: &str) -> Result<usize, String> {
    let (number, scale) = match text.strip_suffix('m') {
        Some(milli) => (milli, 1_000.0),
        None => (text, 1.0),
    };
    let parsed: Option<f64> = number.parse().ok();
    match parsed.map(|number| (number / scale).ceil()) {
        Some(cpus) if (0.0..=65_536.0).contains(&cpus) => Ok(cpus as usize),
        _ => Err("is not a CPU quantity such as 2, 1.5 or 500m".to_owned()),
    }
}

fn parse_threads(text: &str, cpus: usize) -> Result<usize, String> {
    let invalid =
        || "is neither a number of threads nor a percentage of CPUs such as 50%".to_owned();
    if let Some(percent) = text.strip_suffix('%') {
        let percent: f64 = percent.parse().map_err(|_| invalid())?;
        return if (0.0..=1_000.0).contains(&percent) {
            Ok(((cpus as f64 * percent / 100.0).ceil() as usize).max(1))
        } else {
            Err(invalid())
        };
    }
    match text.parse().map_err(|_| invalid())? {
        0 => Ok(cpus),
        threads if threads <= 1_024 => Ok(threads),
        _ => Err("is more than 1024 threads".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_read_with_their_units() {
        assert_eq!(parse_threads("12.5%", 16), Ok(2));
        assert_eq!(parse_quantity("1.5"), Ok(2));
        assert_eq!(parse_quantity("500m"), Ok(1));
        for invalid in ["", "x", "-1", "NaN", "inf"] {
            assert!(parse_quantity(invalid).is_err(), "{invalid}");
        }
    }
}
