// SPDX-License-Identifier: Apache-2.0
//! The objects that an install or upgrade writes and deletes. It only reads the cluster.

use std::collections::BTreeMap;
use std::sync::Mutex;

use chart::{Lookup, Query, Settings, Target, Typing, VERSION, Values};
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::{self, Id};
use super::record::{Entry, Part, Record};
use super::values::check_mesh_config;
use super::{crds, platform};
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::output::{Output, note};

const MIN_KUBERNETES_MINOR: u32 = 30;

pub(super) struct Plan {
    pub(super) namespace: Value,
    pub(super) crds: Vec<Value>,
    /// Deployments and DaemonSets come last.
    pub(super) objects: Vec<Value>,
    /// The objects of the earlier run that the chart no longer has.
    pub(super) obsolete: Vec<Entry>,
    pub(super) record: Record,
    pub(super) settings: Settings,
    pub(super) is_upgrade: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ServerVersion {
    git_version: String,
}

impl From<chart::Error> for Error {
    fn from(error: chart::Error) -> Self {
        Self::new("chart", error)
    }
}

impl Plan {
    pub(super) fn offline(values: Values) -> Result<Self, Error> {
        Self::render(values, Target::offline())
    }

    /// The objects that this release makes of an install's values.
    pub(super) fn of_record(cluster: &Cluster, record: &Record) -> Result<Self, Error> {
        let mut values = record.values.clone();
        // The chart would otherwise decide this from the control plane, which an uninstall may have deleted.
        let is_beside_istio = !record.has("DaemonSet", "istio-cni-node");
        values.set(&format!("sideBySide={is_beside_istio}"), Typing::Inferred)?;

        let target = Target {
            kubernetes_version: cluster.get::<ServerVersion>("/version")?.git_version,
            ..Target::offline()
        };
        Self::render(values, target)
    }

    pub(super) fn new(
        cluster: &Cluster,
        mut values: Values,
        earlier: Option<&Record>,
        gateway_api: Option<&str>,
    ) -> Result<Self, Error> {
        let version = cluster.get::<ServerVersion>("/version")?.git_version;
        if platform::version_numbers(&version) < [1, MIN_KUBERNETES_MINOR, 0] {
            return Err(Error::new(
                format_args!("Kubernetes {version}"),
                format_args!("Culvert needs 1.{MIN_KUBERNETES_MINOR} or newer"),
            ));
        }
        note(format_args!(
            "Kubernetes {version}, context {}",
            cluster.title().as_deref().unwrap_or("unknown")
        ));
        if values
            .get("/platform")
            .or(values.get("/global/platform"))
            .is_none()
        {
            let nodes = cluster.items("/api/v1/nodes?limit=20")?;
            if let Some(platform) = nodes
                .iter()
                .find_map(|node| platform::detect(&version, node))
            {
                note(format_args!("detected the platform {platform}"));
                values.set(&format!("platform={platform}"), Typing::Text)?;
            }
        }

        let target = Target {
            kubernetes_version: version.clone(),
            is_upgrade: earlier.is_some(),
            lookup: lookup(cluster.clone()),
        };
        let mut plan = Self::render(values, target)?;
        plan.compare(cluster, earlier.map_or(&[], |record| &record.objects))?;
        plan.crds = crds::of_chart(cluster, plan.crds)?;
        plan.crds
            .extend(crds::of_gateway_api(cluster, gateway_api)?);
        crds::omit_unsupported(&mut plan.crds, &version);
        Ok(plan)
    }

    fn render(values: Values, target: Target) -> Result<Self, Error> {
        let is_upgrade = target.is_upgrade;
        let chart::Rendered {
            manifests,
            settings,
            warnings,
        } = chart::render(&values, target)?;
        check_mesh_config(&values)?;
        warnings
            .iter()
            .for_each(|warning| note(format_args!("warning: {warning}")));
        let mut namespace = chart::documents(chart::NAMESPACE_MANIFEST)?
            .pop()
            .unwrap_or_default();
        if let Some(network) = settings
            .network
            .as_deref()
            .filter(|network| !network.is_empty())
        {
            namespace["metadata"]["labels"]["topology.istio.io/network"] = network.into();
        }

        let record = Record {
            version: VERSION.to_owned(),
            values,
            objects: Vec::new(),
        };
        let mut plan = Self {
            namespace,
            crds: Vec::new(),
            objects: Vec::new(),
            obsolete: Vec::new(),
            record,
            settings,
            is_upgrade,
        };
        for manifest in manifests {
            for mut object in chart::documents(&manifest.yaml)? {
                objects::mark_as_ours(&mut object);
                let id = Id::of(&object);
                if id.kind == crds::KIND {
                    plan.crds.push(object);
                } else {
                    plan.record.objects.push(Entry {
                        id,
                        part: Part::of_template(manifest.template),
                    });
                    plan.objects.push(object);
                }
            }
        }
        plan.objects
            .sort_by_cached_key(|object| Id::of(object).is_workload());
        Ok(plan)
    }

    /// Refuses to overwrite the objects of others, and finds the obsolete ones.
    fn compare(&mut self, cluster: &Cluster, earlier: &[Entry]) -> Result<(), Error> {
        let wanted = Vec::from_iter(self.objects.iter().map(Id::of));
        let dropped = earlier.iter().filter(|entry| !wanted.contains(&entry.id));
        let all = Vec::from_iter(
            wanted
                .iter()
                .chain(dropped.clone().map(|entry| &entry.id))
                .cloned(),
        );
        let existing = objects::existing(cluster, &all)?;
        if let Some(foreign) = existing
            .iter()
            .rfind(|live| !live.is_ours() && wanted.contains(&live.id()))
        {
            return Err(Error::new(foreign.id(), foreign.foreign_owner()));
        }

        self.obsolete = dropped
            .filter(|entry| {
                existing
                    .iter()
                    .any(|live| live.is_ours() && live.id() == entry.id)
            })
            .cloned()
            .collect();
        match self
            .obsolete
            .iter()
            .find(|entry| entry.part == Part::Mesh && entry.id.is_workload())
        {
            Some(entry) => Err(Error::new(
                &entry.id,
                "these values would rename it, which interrupts the mesh; keep revision and sideBySide",
            )),
            None => Ok(()),
        }
    }

    /// The pod template of the node agent.
    pub(super) fn agent_template(&self) -> &Value {
        let name = format!("istio-cni-node{}", self.settings.suffix);
        let id = Id::new("apps/v1", "DaemonSet", chart::NAMESPACE, &name);
        let agent = self.objects.iter().find(|object| Id::of(object) == id);
        &agent.expect("broken invariant: the chart has a node agent")["spec"]["template"]
    }

    /// The template of a temporary pod that runs a subcommand with the node agent's image, mounts and capabilities.
    pub(super) fn agent_command(&self, name: &str, arguments: &[&str]) -> Value {
        let mut pod = self.agent_template().clone();
        remove(&mut pod["metadata"]["labels"], &["k8s-app"]);
        remove(
            &mut pod["metadata"]["annotations"],
            &["prometheus.io/scrape"],
        );
        pod["metadata"]["labels"]["app"] = name.into();

        // It must fit beside a running agent on a full node, and evict nothing. Beside Istio, no node may have the label yet.
        let spec = &mut pod["spec"];
        remove(spec, &["priorityClassName"]);
        remove(&mut spec["nodeSelector"], &["culvert.io/agent"]);
        spec["hostNetwork"] = true.into();
        spec["terminationGracePeriodSeconds"] = 0.into();

        let container = &mut spec["containers"][0];
        remove(container, &["ports", "readinessProbe", "livenessProbe"]);
        container["resources"]["requests"] = json!({"cpu": "0", "memory": "0"});
        container["args"] = arguments.into();
        pod
    }

    pub(super) fn yaml(&self) -> String {
        let all = [&self.namespace]
            .into_iter()
            .chain(&self.crds)
            .chain(&self.objects);
        all.map(|object| Output::Yaml.stream_item(object)).collect()
    }
}

fn lookup(cluster: Cluster) -> Lookup {
    let cache = Mutex::new(BTreeMap::<Query, Option<Value>>::new());
    Box::new(move |query| {
        let mut cache = cache.lock().map_err(|error| error.to_string())?;
        if !cache.contains_key(&query) {
            let manifest = Id::new(
                &query.api_version,
                &query.kind,
                &query.namespace,
                &query.name,
            )
            .manifest();
            let output = cluster.run(
                &["get", "--filename=-", "--ignore-not-found", "--output=json"],
                Some(&manifest),
            );
            let mut found = output
                .and_then(|output| objects::printed(&output))
                .map_err(|error| error.to_string())?;
            cache.insert(query.clone(), found.pop());
        }
        Ok(cache[&query].clone())
    })
}

fn remove(object: &mut Value, keys: &[&str]) {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, _| !keys.contains(&key.as_str()));
    }
}
