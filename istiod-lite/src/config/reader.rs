// SPDX-License-Identifier: Apache-2.0
//! Parses each setting from its flag or environment variable, and collects the errors.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use model::VipRanges;
use model::output::deployment::PodSettings;
use ops::logging::{Format, LogConfig};

use super::{Arguments, Environment, SourceConfig, TokenVerifier};
use crate::certificates::replica_sync;
use crate::controllers::leader::LeaseTimes;

pub(super) struct SettingsReader<'a> {
    pub(super) environment: &'a Environment,
    pub(super) errors: Vec<String>,
}

impl SettingsReader<'_> {
    pub(super) fn value(&self, flag: &Option<String>, variable: &str) -> Option<String> {
        let value = flag.as_ref().or_else(|| self.environment.get(variable))?;
        (!value.is_empty()).then(|| value.clone())
    }

    pub(super) fn text(&self, flag: &Option<String>, variable: &str, default: &str) -> String {
        self.value(flag, variable)
            .unwrap_or_else(|| default.to_owned())
    }

    pub(super) fn required(&mut self, flag: &Option<String>, name: &str, variable: &str) -> String {
        self.value(flag, variable).unwrap_or_else(|| {
            self.errors
                .push(format!("--{name} ({variable}): is required"));
            String::new()
        })
    }

    pub(super) fn parsed<T>(
        &mut self,
        flag: &Option<String>,
        name: &str,
        variable: &str,
        default: &str,
    ) -> Option<T>
    where
        T: FromStr<Err: fmt::Display>,
    {
        let text = self.text(flag, variable, default);
        text.parse()
            .map_err(|error| {
                self.errors
                    .push(format!("--{name} ({variable}): {text:?}: {error}"));
            })
            .ok()
    }

    pub(super) fn auto_allocate(&mut self, a: &Arguments) -> Option<VipRanges> {
        let enabled = self.parsed(
            &a.auto_allocate,
            "auto-allocate",
            "PILOT_ENABLE_IP_AUTOALLOCATE",
            "true",
        );
        let VipRanges { v4, v6 } = VipRanges::default();
        let v4 = self.parsed(
            &a.auto_allocate_v4,
            "auto-allocate-v4",
            "PILOT_IP_AUTOALLOCATE_IPV4_PREFIX",
            &v4.to_string(),
        );
        let v6 = self.parsed(
            &a.auto_allocate_v6,
            "auto-allocate-v6",
            "PILOT_IP_AUTOALLOCATE_IPV6_PREFIX",
            &v6.to_string(),
        );
        let ranges = v4.zip(v6).map(|(v4, v6)| VipRanges { v4, v6 });
        ranges.filter(|_| enabled == Some(true))
    }

    pub(super) fn list(
        &mut self,
        flag: &Option<String>,
        name: &str,
        variable: &str,
        default: &str,
    ) -> Vec<String> {
        let text = self.text(flag, variable, default);
        let items: Vec<String> = text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect();
        if items.is_empty() {
            self.errors
                .push(format!("--{name} ({variable}): {text:?} is an empty list"));
        }
        items
    }

    pub(super) fn source(&mut self, a: &Arguments) -> Option<SourceConfig> {
        let text = self.text(&a.source, "SOURCE", "kubernetes");
        if text == "kubernetes" {
            let kubeconfig = self.value(&a.kubeconfig, "KUBECONFIG");
            return Some(SourceConfig::Kubernetes(kubeconfig.map(PathBuf::from)));
        }
        let path = text.strip_prefix("dir:").filter(|path| !path.is_empty());
        if path.is_none() {
            self.errors.push(format!(
                "--source (SOURCE): {text:?} is neither kubernetes nor of the form dir:PATH"
            ));
        }
        path.map(|path| SourceConfig::Directory(path.into()))
    }

    pub(super) fn token_verifier(
        &mut self,
        a: &Arguments,
        source: Option<&SourceConfig>,
    ) -> TokenVerifier {
        let keys = self.value(&a.jwks, "JWKS_PATH");
        if keys.is_none() && matches!(source, Some(SourceConfig::Kubernetes(_))) {
            return TokenVerifier::TokenReview;
        }
        TokenVerifier::Jwks {
            jwks: self.required(&a.jwks, "jwks", "JWKS_PATH").into(),
            issuer: self.required(&a.issuer, "issuer", "TOKEN_ISSUER"),
        }
    }

    pub(super) fn parsed_list<T>(
        &mut self,
        flag: &Option<String>,
        name: &str,
        variable: &str,
        default: &str,
    ) -> Vec<T>
    where
        T: FromStr<Err: fmt::Display>,
    {
        let mut items = Vec::new();
        for text in self.list(flag, name, variable, default) {
            match text.parse() {
                Ok(item) => items.push(item),
                Err(error) => self.errors.push(format!("--{name} ({variable}): {error}")),
            }
        }
        items
    }

    pub(super) fn duration(
        &mut self,
        flag: &Option<String>,
        name: &str,
        variable: &str,
        default: &str,
    ) -> Duration {
        let text = self.text(flag, variable, default);
        let parsed = ops::duration::parse(&text).filter(|duration| !duration.is_zero());
        parsed.unwrap_or_else(|| {
            self.errors.push(format!(
                "--{name} ({variable}): {text:?} is not a positive duration such as 90m or 24h"
            ));
            Duration::ZERO
        })
    }

    pub(super) fn poll_interval(&mut self, a: &Arguments) -> Duration {
        let (name, variable) = ("poll-interval", "KUBERNETES_POLL_INTERVAL");
        let interval = self.duration(&a.poll_interval, name, variable, "5s");
        // A replica that polls less often misses its heartbeats.
        let limit = replica_sync::HEARTBEAT_INTERVAL;
        if interval > limit {
            self.errors
                .push(format!("--{name} ({variable}): is longer than {limit:?}"));
        }
        interval
    }

    pub(super) fn lease(&mut self, a: &Arguments) -> LeaseTimes {
        let errors_before = self.errors.len();
        let times = LeaseTimes {
            duration: self.duration(&a.lease_duration, "lease-duration", "LEASE_DURATION", "15s"),
            renew_deadline: self.duration(
                &a.lease_renew_deadline,
                "lease-renew-deadline",
                "LEASE_RENEW_DEADLINE",
                "10s",
            ),
            retry_period: self.duration(
                &a.lease_retry_period,
                "lease-retry-period",
                "LEASE_RETRY_PERIOD",
                "2s",
            ),
        };
        let ordered =
            times.retry_period < times.renew_deadline && times.renew_deadline < times.duration;
        if !ordered && self.errors.len() == errors_before {
            self.errors.push(
                "--lease-renew-deadline (LEASE_RENEW_DEADLINE): must be longer than --lease-retry-period and shorter than \
                 --lease-duration".to_owned(),
            );
        }
        times
    }

    pub(super) fn waypoint_pods(&mut self, a: &Arguments) -> PodSettings {
        let image = format!("culvert/waypoint:{}", env!("CARGO_PKG_VERSION"));
        let pull_policy = self.value(&a.waypoint_image_pull_policy, "WAYPOINT_IMAGE_PULL_POLICY");
        if let Some(other) = pull_policy
            .as_deref()
            .filter(|policy| !["Always", "IfNotPresent", "Never"].contains(policy))
        {
            self.errors.push(format!(
                "--waypoint-image-pull-policy (WAYPOINT_IMAGE_PULL_POLICY): {other:?} is not one of Always, IfNotPresent, Never"
            ));
        }
        let secrets = self.text(
            &a.waypoint_image_pull_secrets,
            "WAYPOINT_IMAGE_PULL_SECRETS",
            "",
        );
        let secrets = secrets
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        let is_openshift = self.text(&a.platform, "PLATFORM", "") == "openshift";
        PodSettings {
            image: self.text(&a.waypoint_image, "WAYPOINT_IMAGE", &image),
            pull_policy,
            pull_secrets: secrets.map(str::to_owned).collect(),
            user: (!is_openshift).then_some(PodSettings::DEFAULT_USER),
        }
    }

    pub(super) fn log(&mut self) -> LogConfig {
        let format = match self.environment.get("LOG_FORMAT").map(String::as_str) {
            None | Some("" | "plain") => Format::Plain,
            Some("json") => Format::Json,
            Some(other) => {
                self.errors
                    .push(format!("LOG_FORMAT: {other:?} is neither plain nor json"));
                Format::Plain
            }
        };
        let filter = self
            .environment
            .get("RUST_LOG")
            .cloned()
            .unwrap_or_default();
        LogConfig {
            format,
            filter,
            base_directives: "",
        }
    }
}
