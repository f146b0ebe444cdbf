// SPDX-License-Identifier: Apache-2.0
//! Follows Linkerd's ConfigMap of values, which is the source of every setting that is not given explicitly.

use std::time::Duration;

use cluster::kinds::ObjectKey;
use cluster::{Client, Directory, Event, Kind, Object, Source};
use linkerd_inject::{CONFIG_MAP, Values};
use linkerd_policy::Settings;
use ops::shutdown::DrainSignal;
use tokio::sync::watch;

use crate::api_reads;
use crate::backend::ClusterBackend;
use crate::config::{Config, LinkerdOverrides};

/// The last valid values, and what follows from them.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Installed {
    pub(crate) values: Values,
    /// The settings that are in force.
    pub(crate) settings: Settings,
    /// Where those are weaker than Linkerd's, or out of date.
    pub(crate) problems: Vec<String>,
}

/// Waits for valid values, because Linkerd's defaults would open ports that the installation closes. Puts the resulting
/// settings into `config`. `None` if Linkerd support is off.
pub(crate) async fn follow(
    config: &mut Config,
    cluster: &ClusterBackend,
    drain: &DrainSignal,
) -> anyhow::Result<Option<watch::Receiver<Installed>>> {
    let Some(started) = &mut config.installation.linkerd else {
        return Ok(None);
    };
    let mut reader = ValuesReader {
        namespace: started.namespace.clone(),
        backend: match cluster {
            ClusterBackend::Directory(path) => Backend::Directory(Directory::open(path)?),
            ClusterBackend::ApiServer { client, .. } => Backend::ApiServer(client.clone()),
        },
        text: None,
    };

    let mut logged = None;
    let (values, linkerds) = loop {
        match reader.read().await {
            Ok(read) => break read.unzip(),
            Err(error) if logged.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::error!(
                    error,
                    "not starting: Linkerd's values are invalid or unreadable"
                );
                logged = Some(error);
            }
        }
        reader.pause(api_reads::RETRY_INTERVAL).await;
    };

    let overrides = config.linkerd_overrides.clone();
    let mut problems = Vec::new();
    if let Some(linkerds) = linkerds {
        *started = overridden(&linkerds, &overrides, started);
        problems = differences(started, &linkerds, &overrides);
    }
    problems.iter().for_each(|problem| report(problem));
    values
        .iter()
        .flat_map(Values::unsupported)
        .for_each(|problem| report(&problem));

    let (sender, receiver) = watch::channel(Installed {
        values: values.unwrap_or_default(),
        settings: started.clone(),
        problems,
    });
    let (interval, drain) = (config.poll_interval, drain.clone());
    ops::task::spawn("Linkerd's values", async move {
        tokio::select! {
            () = reader.run(&sender, &overrides, interval) => {}
            () = drain.requested() => {}
        }
    });
    Ok(Some(receiver))
}

fn report(problem: &str) {
    tracing::warn!(problem, "the settings do not match Linkerd's values");
}

fn overridden(linkerds: &Settings, overrides: &LinkerdOverrides, own: &Settings) -> Settings {
    let (linkerds, overrides) = (linkerds.clone(), overrides.clone());
    Settings {
        trust_domain: overrides.trust_domain.unwrap_or(linkerds.trust_domain),
        default_policy: overrides.default_policy.unwrap_or(linkerds.default_policy),
        cluster_networks: overrides
            .cluster_networks
            .unwrap_or(linkerds.cluster_networks),
        opaque_ports: overrides.opaque_ports.unwrap_or(linkerds.opaque_ports),
        preserves_requests: own.preserves_requests,
        inject_enrols: own.inject_enrols,
        ..linkerds
    }
}

fn differences(
    active: &Settings,
    linkerds: &Settings,
    overrides: &LinkerdOverrides,
) -> Vec<String> {
    let mut problems = Vec::new();
    let wanted = overridden(linkerds, overrides, active);

    if wanted
        .default_policy
        .admits_more_than(linkerds.default_policy)
    {
        problems.push(format!(
            "linkerd.defaultInboundPolicy is {}, which admits more clients than Linkerd's {}: unset it",
            wanted.default_policy, linkerds.default_policy
        ));
    }
    let is_linkerds = |network: &&ipnet::IpNet| {
        linkerds
            .cluster_networks
            .iter()
            .any(|outer| outer.contains(*network))
    };
    if let Some(network) = wanted
        .cluster_networks
        .iter()
        .find(|network| !is_linkerds(network))
    {
        problems.push(format!("linkerd.clusterNetworks has {network}, which is outside the cluster for Linkerd's policies: unset it"));
    }
    let is_covered = |network: &&ipnet::IpNet| {
        wanted
            .cluster_networks
            .iter()
            .any(|outer| outer.contains(*network))
    };
    if let Some(network) = linkerds
        .cluster_networks
        .iter()
        .find(|network| !is_covered(network))
    {
        problems.push(format!("linkerd.clusterNetworks lacks Linkerd's {network}, to which sidecars would send plaintext: unset it"));
    }
    if wanted.trust_domain != linkerds.trust_domain {
        problems.push(format!(
            "linkerd.trustDomain is {}, but sidecars expect Linkerd's {}: unset it",
            wanted.trust_domain, linkerds.trust_domain
        ));
    }

    for (key, has_changed) in [
        (
            "identityTrustDomain",
            wanted.trust_domain != active.trust_domain,
        ),
        (
            "clusterNetworks",
            wanted.cluster_networks != active.cluster_networks,
        ),
        (
            "policyController.probeNetworks",
            wanted.probe_networks != active.probe_networks,
        ),
        (
            "egress.globalEgressNetworkNamespace",
            wanted.egress_namespace != active.egress_namespace,
        ),
        (
            "proxy.outboundTransportMode",
            wanted.always_uses_inbound_port != active.always_uses_inbound_port,
        ),
    ] {
        problems.extend(
            has_changed.then(|| format!("Linkerd's {key} has changed: restart the control plane")),
        );
    }
    problems
}

enum Backend {
    ApiServer(Client),
    Directory(Source),
}

struct ValuesReader {
    namespace: String,
    backend: Backend,
    /// `None` if the ConfigMap does not exist.
    text: Option<String>,
}

impl ValuesReader {
    async fn run(
        &mut self,
        sender: &watch::Sender<Installed>,
        overrides: &LinkerdOverrides,
        interval: Duration,
    ) {
        loop {
            self.pause(interval).await;
            let read = self.read().await;
            let mut next = sender.borrow().clone();

            match read {
                Ok(Some((values, linkerds))) => {
                    let wanted = overridden(&linkerds, overrides, &next.settings);
                    next.settings.default_policy = wanted.default_policy;
                    next.settings.opaque_ports = wanted.opaque_ports;
                    next.problems = differences(&next.settings, &linkerds, overrides);
                    next.values = values;
                }
                Ok(None) => {
                    let policy = next.settings.default_policy;
                    let after_restart = overrides
                        .default_policy
                        .unwrap_or(Settings::default().default_policy);
                    next.problems = Vec::from_iter(after_restart.admits_more_than(policy).then(|| {
                        format!("ConfigMap {CONFIG_MAP} was deleted: restore it, or set linkerd.defaultInboundPolicy={policy} before a restart")
                    }));
                }
                Err(error) => {
                    next.problems = vec![format!(
                        "{error}; the last valid values apply, and a new replica does not start"
                    )]
                }
            }

            if *sender.borrow() != next {
                next.problems.iter().for_each(|problem| report(problem));
                sender.send_replace(next);
            }
        }
    }

    /// A read of a directory waits for the next change itself.
    async fn pause(&mut self, interval: Duration) {
        if let Backend::ApiServer(_) = self.backend {
            tokio::time::sleep(interval).await;
        }
    }

    async fn read(&mut self) -> Result<Option<(Values, Settings)>, String> {
        let namespace = &self.namespace;
        let named = |error: String| format!("ConfigMap {namespace}/{CONFIG_MAP}: {error}");
        match &mut self.backend {
            Backend::ApiServer(client) => {
                let path = format!("/api/v1/namespaces/{namespace}/configmaps/{CONFIG_MAP}");
                let map = api_reads::get_when_available(client, &path)
                    .await
                    .map_err(|error| named(error.to_string()))?;
                self.text = map.map(|map| {
                    map["data"]["values"]
                        .as_str()
                        .unwrap_or_default()
                        .to_owned()
                });
            }
            Backend::Directory(source) => {
                let own = ObjectKey::namespaced(Kind::ConfigMap, namespace, CONFIG_MAP);
                for event in source.next().await.events {
                    match &event {
                        Event::Applied(object @ Object::ConfigMap(map)) if object.key() == own => {
                            self.text = Some(
                                map.data
                                    .as_ref()
                                    .and_then(|data| data.get("values"))
                                    .cloned()
                                    .unwrap_or_default(),
                            );
                        }
                        Event::Deleted(key) if *key == own => self.text = None,
                        _ => {}
                    }
                }
            }
        }

        let values = match self.text.as_deref().map(str::trim) {
            None => return Ok(None),
            Some("") => return Err(named("data.values is missing or empty".to_owned())),
            Some(text) => Values::parse(text).map_err(named)?,
        };
        let settings = values.settings(namespace).map_err(named)?;
        Ok(Some((values, settings)))
    }
}

#[cfg(test)]
mod tests {
    use linkerd_policy::DefaultPolicy;

    use super::*;

    #[test]
    fn an_explicit_default_policy_is_a_problem_only_if_it_admits_more() {
        use DefaultPolicy::{
            AllAuthenticated, AllUnauthenticated, Audit, ClusterAuthenticated,
            ClusterUnauthenticated, Deny,
        };

        for (own, default_policy, problems) in [
            (None, Deny, 0),
            (Some(Deny), AllUnauthenticated, 0),
            (Some(ClusterAuthenticated), AllAuthenticated, 0),
            (Some(ClusterAuthenticated), Deny, 1),
            (Some(AllAuthenticated), ClusterUnauthenticated, 1),
            (Some(Audit), AllAuthenticated, 1),
        ] {
            let linkerds = Settings {
                default_policy,
                ..Settings::default()
            };
            let overrides = LinkerdOverrides {
                default_policy: own,
                ..LinkerdOverrides::default()
            };
            let active = overridden(&linkerds, &overrides, &Settings::default());

            assert_eq!(active.default_policy, own.unwrap_or(default_policy));
            assert_eq!(
                differences(&active, &linkerds, &overrides).len(),
                problems,
                "{own:?} over {default_policy}"
            );
        }
    }
}
