// SPDX-License-Identifier: Apache-2.0
//! The pods of Deployments, StatefulSets and DaemonSets. No I/O.
//!
//! A pod is replaced only when it is deleted or its template changes, never because it fails. Terminating pods count
//! towards [`MAX_PODS`].

use std::cmp::Reverse;

use cluster::Kind;
use serde_json::{Value, json};
use xxhash_rust::xxh64::xxh64;

use super::scheduler::eligible_nodes;
use super::snapshot::{Key, Snapshot, has_labels, is_terminating, owner, text, uid};

/// The maximum number of controller-created pods in one cluster.
pub(super) const MAX_PODS: usize = 100;

type Outcome = Result<(), String>;
type Controller = fn(&Workload, &mut Snapshot) -> Outcome;

pub(super) fn reconcile(snapshot: &mut Snapshot) {
    let controllers: [(&str, Controller); 3] = [
        ("DaemonSet", daemon_set),
        ("StatefulSet", stateful_set),
        ("Deployment", deployment),
    ];
    for (kind, controller) in controllers {
        for object in snapshot.list(kind) {
            let workload = Workload::new(object, snapshot);
            if let Err(problem) = controller(&workload, snapshot) {
                snapshot.report(&workload.object, problem);
            }
            let ready = workload.live().filter(|pod| pod.ready).count();
            let status = json!({"replicas": workload.live().count(), "readyReplicas": ready});
            let uid = uid(&workload.object).to_owned();
            snapshot.statuses.insert(uid, status);
        }
    }
}

struct Workload {
    object: Value,
    key: Key,
    /// The hash of the template.
    revision: String,
    /// In deletion order: unready pods first, then the newest.
    pods: Vec<Pod>,
}

struct Pod {
    key: Key,
    node: String,
    created: String,
    /// Created from the current template.
    current: bool,
    ready: bool,
    terminating: bool,
}

impl Workload {
    fn new(object: Value, snapshot: &Snapshot) -> Self {
        let key = Key::of(&object);
        let mut template = object["spec"]["template"].clone();
        template.sort_all_objects();
        let revision = format!("{:08x}", xxh64(template.to_string().as_bytes(), 0) >> 32);
        let owned = snapshot.all("Pod");
        let owned = owned.filter(|(_, pod)| owner(pod) == Some(uid(&object)));
        let mut pods: Vec<Pod> = owned
            .map(|(name, pod)| Pod {
                key: name.clone(),
                node: text(pod, "/spec/nodeName").to_owned(),
                created: text(pod, "/metadata/creationTimestamp").to_owned(),
                current: pod["metadata"]["labels"][revision_label(&key)] == revision,
                ready: snapshot.is_ready(pod) && !is_terminating(pod),
                terminating: is_terminating(pod),
            })
            .collect();
        pods.sort_by_key(|pod| (pod.ready, Reverse(pod.created.clone())));
        Self {
            object,
            key,
            revision,
            pods,
        }
    }

    fn live(&self) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(|pod| !pod.terminating)
    }

    fn replicas(&self) -> Result<usize, String> {
        match &self.object["spec"]["replicas"] {
            Value::Null => Ok(1),
            value => value
                .as_u64()
                .and_then(|number| u32::try_from(number).ok())
                .map(|number| number as usize)
                .ok_or_else(|| format!("spec.replicas: {value} is not a number of pods")),
        }
    }

    /// Deletes the next outdated pod: immediately if it is not ready, otherwise once all pods are ready.
    fn update_one<'a>(&self, mut pods: impl Iterator<Item = &'a Pod>, snapshot: &mut Snapshot) {
        let all_ready = self.pods.iter().all(|pod| pod.ready);
        if self.object["spec"]["updateStrategy"]["type"] != "OnDelete"
            && let Some(pod) = pods.find(|pod| !pod.current && (all_ready || !pod.ready))
        {
            snapshot.delete(&pod.key);
        }
    }

    /// Builds a pod from the template, with the labels and owner reference from which the mesh derives the workload
    /// name.
    fn pod(&self, suffix: &str) -> Result<Value, String> {
        let spec = &self.object["spec"];
        let template = &spec["template"];
        let (kind, parent) = match self.key.kind.as_str() {
            "Deployment" => ("ReplicaSet", format!("{}-{}", self.key.name, self.revision)),
            kind => (kind, self.key.name.clone()),
        };
        let mut pod = json!({
            "apiVersion": "v1", "kind": "Pod", "spec": template["spec"],
            "metadata": {
                "name": format!("{parent}-{suffix}"), "generateName": format!("{parent}-"),
                "namespace": self.key.namespace,
                "labels": template["metadata"]["labels"],
                "annotations": template["metadata"]["annotations"],
                "ownerReferences": [{
                    "apiVersion": "apps/v1", "kind": kind, "name": parent,
                    "uid": uid(&self.object), "controller": true,
                }],
            },
        });
        if !pod["spec"]["containers"][0].is_object() {
            return Err("spec.template.spec.containers: at least one is required".to_owned());
        }
        cluster::read_object(Kind::Pod, &pod.to_string())
            .map_err(|error| format!("spec.template: {error}"))?;
        let labels = &pod["metadata"]["labels"];
        if !labels.is_object() || !has_labels(labels, &spec["selector"]["matchLabels"]) {
            return Err("spec.selector: does not match spec.template.metadata.labels".to_owned());
        }
        pod["metadata"]["labels"][revision_label(&self.key)] = json!(self.revision);
        Ok(pod)
    }

    fn create(&self, mut pod: Value, snapshot: &mut Snapshot) -> Outcome {
        let names =
            ["/spec/serviceAccountName", "/spec/serviceAccount"].map(|pointer| text(&pod, pointer));
        let name = names.into_iter().find(|name| !name.is_empty());
        let account = Key::new(
            "ServiceAccount",
            &self.key.namespace,
            name.unwrap_or("default"),
        );
        if !snapshot.objects.contains_key(&account) {
            return Err(format!(
                "spec.template.spec.serviceAccountName: there is no {account}"
            ));
        }
        let key = Key::of(&pod);
        match snapshot.objects.get(&key) {
            Some(other) if is_terminating(other) => return Ok(()),
            Some(_) => return Err(format!("{key} exists and is not owned by it")),
            None if is_full(snapshot) => {
                return Err(format!(
                    "some pods are missing: the lab creates at most {MAX_PODS} pods"
                ));
            }
            None => {}
        }
        pod["spec"]["serviceAccountName"] = json!(account.name);
        snapshot.upsert(pod, uid(&self.object));
        Ok(())
    }
}

fn revision_label(workload: &Key) -> &'static str {
    match workload.kind.as_str() {
        "Deployment" => "pod-template-hash",
        _ => "controller-revision-hash",
    }
}

fn is_full(snapshot: &Snapshot) -> bool {
    let managed = snapshot.all("Pod").filter(|(_, pod)| owner(pod).is_some());
    managed.count() >= MAX_PODS
}

fn random_suffix(snapshot: &mut Snapshot) -> String {
    format!("{:05x}", snapshot.random() >> 44)
}

/// A rolling update surges by up to 25 %, and deletes a ready pod only when its replacement is ready.
fn deployment(workload: &Workload, snapshot: &mut Snapshot) -> Outcome {
    let replicas = workload.replicas()?;
    let (current, old): (Vec<&Pod>, Vec<&Pod>) = workload.live().partition(|pod| pod.current);
    let (surplus, current) = current.split_at(current.len().saturating_sub(replicas));
    let ready = current.iter().filter(|pod| pod.ready).count();
    let recreate = workload.object["spec"]["strategy"]["type"] == "Recreate";
    let old_ready = old.iter().filter(|pod| pod.ready).count();
    let mut kept = if recreate {
        0
    } else {
        old_ready.min(replicas - ready)
    };
    // At the pod limit, an old pod must be deleted before a new one can be created.
    if is_full(snapshot) && workload.pods.iter().all(|pod| pod.ready) && kept == old.len() {
        kept = kept.saturating_sub(1);
    }
    for pod in surplus.iter().chain(&old[..old.len() - kept]) {
        snapshot.delete(&pod.key);
    }
    if recreate && workload.pods.iter().any(|pod| !pod.current) {
        return Ok(());
    }
    for _ in current.len()..replicas.min(replicas + replicas.div_ceil(4) - kept) {
        workload.create(workload.pod(&random_suffix(snapshot))?, snapshot)?;
    }
    Ok(())
}

fn stateful_set(workload: &Workload, snapshot: &mut Snapshot) -> Outcome {
    let replicas = workload.replicas()?;
    let spec = &workload.object["spec"];
    let ordinal = |pod: &Pod| pod.key.name.rsplit('-').next()?.parse::<usize>().ok();
    let mut pods: Vec<&Pod> = workload.live().collect();
    pods.sort_by_key(|pod| Reverse(ordinal(pod)));
    for pod in pods.iter().filter(|pod| ordinal(pod) >= Some(replicas)) {
        snapshot.delete(&pod.key);
    }
    // Do not delete a ready pod while another pod is missing.
    let complete = pods.len() >= replicas || is_full(snapshot);
    workload.update_one(
        pods.iter().copied().filter(|pod| complete || !pod.ready),
        snapshot,
    );
    for index in 0..replicas {
        let existing = workload.pods.iter().find(|pod| ordinal(pod) == Some(index));
        if existing.is_none() {
            let mut pod = workload.pod(&index.to_string())?;
            let name = pod["metadata"]["name"].clone();
            let labels = &mut pod["metadata"]["labels"];
            labels["statefulset.kubernetes.io/pod-name"] = name.clone();
            labels["apps.kubernetes.io/pod-index"] = json!(index.to_string());
            pod["spec"]["hostname"] = name;
            pod["spec"]["subdomain"] = json!(spec["serviceName"].as_str());
            if let Some(claims) = spec["volumeClaimTemplates"].as_array() {
                let claims = claims.iter().map(|claim| text(claim, "/metadata/name"));
                let volumes = pod["spec"]["volumes"].as_array().cloned();
                let claims = claims.map(|name| json!({"name": name, "emptyDir": {}}));
                pod["spec"]["volumes"] = volumes.into_iter().flatten().chain(claims).collect();
            }
            workload.create(pod, snapshot)?;
        }
        if spec["podManagementPolicy"] != "Parallel" && !existing.is_some_and(|pod| pod.ready) {
            break;
        }
    }
    Ok(())
}

fn daemon_set(workload: &Workload, snapshot: &mut Snapshot) -> Outcome {
    let nodes = eligible_nodes(snapshot, &workload.object["spec"]["template"]["spec"]);
    for pod in workload.live().filter(|pod| !nodes.contains(&pod.node)) {
        snapshot.delete(&pod.key);
    }
    let has_pod = |node: &String| workload.pods.iter().any(|pod| pod.node == *node);
    let complete = nodes.iter().all(has_pod);
    workload.update_one(
        workload.live().filter(|pod| complete || !pod.ready),
        snapshot,
    );
    if nodes.is_empty() {
        return Err("spec.template.spec.nodeSelector: matches no node".to_owned());
    }
    for node in nodes.iter().filter(|node| !has_pod(node)) {
        let mut pod = workload.pod(&random_suffix(snapshot))?;
        pod["spec"]["nodeName"] = json!(node);
        workload.create(pod, snapshot)?;
    }
    Ok(())
}
