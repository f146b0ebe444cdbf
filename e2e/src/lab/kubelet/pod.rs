// SPDX-License-Identifier: Apache-2.0
//! One pod's life on its node: sandbox, containers, probes, status, end.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cluster::Partial;
use cluster::kinds::Pod;
use futures_util::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::plan::Plan;
use super::running::{FIRST_BACKOFF, LONGEST_BACKOFF, Role, Running};
use super::{Shared, stand_in};
use crate::lab::objects::Holder;
use crate::lab::probe;
use crate::lab::progress;
use crate::lab::sandbox::Sandbox;
use crate::lab::variables::Variables;
use crate::lab::volumes::{Volume, volumes};
use crate::manifests::now;
use crate::state::{Phase, PodRecord, write_json};
use crate::tokens::Named;
use crate::topology::{CONTROL_PLANE_PORT, Node, Place, PodName};

/// One pod from its first sandbox to its removal.
pub(super) struct PodLife {
    pub(super) shared: Rc<Shared>,
    pub(super) pod: Arc<Pod>,
    pub(super) name: PodName,
    pub(super) uid: String,
    pub(super) node: Node,
    pub(super) stop: CancellationToken,
    /// What an API server has been told of it last: nobody else says it, so that it need not be told twice.
    pub(super) told: RefCell<Option<Partial>>,
}

/// Where a pod's containers run.
enum Ground {
    /// The node's own namespace.
    Host,
    Own(Sandbox),
}

/// An annotation with a number from 10 to 249.
const WANTED_HOST: &str = "lab.culvert/host";
/// What kubelets write on the pod that stands in the API for a static one: the UID that they have for that.
const STATIC_UID: &str = "kubernetes.io/config.hash";
const PROBE_EVERY: Duration = Duration::from_millis(200);
const PROBE_READY_EVERY: Duration = Duration::from_secs(1);
const LAST_GRACE: Duration = Duration::from_secs(1);

impl PodLife {
    pub(super) async fn live(self) {
        self.record(None, &[], Phase::Pending, None);
        let Some(ground) = self.ground().await else {
            if !self.has_no_power() {
                self.forget().await;
            }
            return;
        };
        let mut containers = Vec::new();
        let running = async {
            let (pod, volumes);
            (pod, volumes, containers) = self.prepare(&ground).await;
            tokio::select! {
                () = self.run(&ground, &pod, &mut containers) => {}
                () = self.renew(&volumes) => {}
            }
        };
        tokio::select! {
            () = running => {}
            () = self.stop.cancelled() => {}
        }
        self.end(ground, containers).await;
    }

    /// Fills the volumes and plans the containers. The pod stays pending until all that they name exists: it may be about
    /// to be made, and the controller of a failed pod would replace it without end.
    async fn prepare(&self, ground: &Ground) -> (Arc<Pod>, Vec<Volume>, Vec<Running>) {
        let mut backoff = FIRST_BACKOFF;
        loop {
            let why = match self.try_prepare(ground).await {
                Ok(prepared) => return prepared,
                Err(error) => Some(format!("{error:#}")),
            };
            self.report(Some(ground), &[], Phase::Pending, why).await;
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(LONGEST_BACKOFF);
        }
    }

    /// Makes the pod's folder, without the files of an earlier pod of the same name.
    fn claim_folder(&self) -> Result<()> {
        let owner = self.folder().join(".uid");
        if std::fs::read_to_string(&owner).is_ok_and(|uid| uid != self.uid) {
            std::fs::remove_dir_all(self.folder()).context("an earlier pod's volumes")?;
        }
        crate::environment::private_directory(&self.folder())?;
        std::fs::write(owner, &self.uid).context("the pod's folder")
    }

    async fn try_prepare(&self, ground: &Ground) -> Result<(Arc<Pod>, Vec<Volume>, Vec<Running>)> {
        let pod = self
            .shared
            .objects
            .whole(&self.pod, &self.name.key())
            .await?;
        self.claim_folder()?;
        if let Some(kubeconfig) = self.shared.objects.kubeconfig(&self.api_token()) {
            write_json(&self.kubeconfig(), &kubeconfig)?;
        }
        let holder = self.holder();
        let variables = self.variables(ground);
        let volumes = volumes(&pod, &self.folder(), &variables)?;
        for volume in &volumes {
            volume.write(&self.shared.objects, &holder).await?;
        }
        let plan = Plan {
            shared: &self.shared,
            pod: &pod,
            spec: pod.spec.as_ref().context("the pod has no spec")?,
            name: &self.name,
            node: self.node,
            folder: self.folder(),
            variables,
            resolv_conf: self.resolv_conf()?,
            cgroup: self.shared.cgroups.of_pod(self.own_uid()),
        };
        let containers = plan.containers().await?;
        Ok((pod, volumes, containers))
    }

    /// How the API server is reached by what runs in the pod, with the token of a volume `api` ...
    fn kubeconfig(&self) -> PathBuf {
        self.folder().join("kubeconfig")
    }

    /// ... if it has one.
    fn api_token(&self) -> PathBuf {
        self.folder().join("api").join("token")
    }

    /// Tries for a sandbox until it works or the pod is deleted.
    async fn ground(&self) -> Option<Ground> {
        if self.host_network() {
            return Some(Ground::Host);
        }
        let mut backoff = FIRST_BACKOFF;
        loop {
            let wanted = self.wanted_host();
            let attempt = self.shared.runtimes[&self.node].add(&self.name, self.own_uid(), wanted);
            match attempt.await {
                Ok(sandbox) => return Some(Ground::Own(sandbox)),
                Err(error) => {
                    let why = Some(format!("{error:#}"));
                    self.report(None, &[], Phase::Pending, why).await;
                }
            }
            tokio::select! {
                () = tokio::time::sleep(backoff) => {}
                () = self.stop.cancelled() => return None,
            }
            backoff = (backoff * 2).min(LONGEST_BACKOFF);
        }
    }

    /// The last part of the address that the pod asks for, as some network plugins let it.
    fn wanted_host(&self) -> Option<u8> {
        self.annotation(WANTED_HOST)?.parse().ok()
    }

    /// The UID that the kubelet itself and the runtime have for the pod: the API's, unless it is a static one.
    fn own_uid(&self) -> &str {
        self.annotation(STATIC_UID).unwrap_or(&self.uid)
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        let annotations = self.pod.metadata.annotations.as_ref()?;
        annotations.get(name).map(String::as_str)
    }

    fn host_network(&self) -> bool {
        self.pod
            .spec
            .as_ref()
            .and_then(|spec| spec.host_network)
            .unwrap_or(false)
    }

    /// Pods on the node's network resolve names as it does.
    fn resolv_conf(&self) -> Result<Option<PathBuf>> {
        if self.host_network() {
            return Ok(None);
        }
        let path = self.shared.state.resolv_conf_of(&self.name);
        crate::lab::resolver::write_of_pod(&path, &self.name.namespace)?;
        Ok(Some(path))
    }

    fn folder(&self) -> PathBuf {
        self.shared
            .state
            .node(self.node)
            .join("volumes")
            .join(self.name.slug())
    }

    fn holder(&self) -> Holder {
        let spec = self.pod.spec.as_ref();
        let account = spec.and_then(|spec| spec.service_account_name.as_deref());
        Holder {
            namespace: self.name.namespace.clone(),
            account: account.unwrap_or("default").to_owned(),
            pod: Named {
                name: self.name.name.clone(),
                uid: self.uid.clone(),
            },
            node: self.node,
        }
    }

    /// What `$(…)` may stand for in a container of the lab.
    fn variables(&self, ground: &Ground) -> Variables {
        let addresses = self.addresses(Some(ground));
        let state = &self.shared.state;
        let path = |path: PathBuf| path.display().to_string();
        [
            (
                "LAB_POD_IP",
                addresses
                    .map(|pair| pair.v4.to_string())
                    .unwrap_or_default(),
            ),
            ("LAB_HOST_IP", self.node.uplink().v4.to_string()),
            ("LAB_SOURCE", self.shared.objects.source_argument()),
            // Where there is no API server nobody reads it.
            ("LAB_KUBECONFIG", path(self.kubeconfig())),
            ("LAB_NODE_DIR", path(state.node(self.node))),
            ("LAB_VOLUMES", path(self.folder())),
            ("LAB_ROOT_CERTIFICATES", path(state.root_certificates())),
            (
                "LAB_CONTROL_PLANE",
                format!(
                    "https://{}:{CONTROL_PLANE_PORT}",
                    state.cluster().control_plane_name()
                ),
            ),
            ("LAB_CLUSTER_ID", state.cluster().id().to_owned()),
            ("LAB_NETWORK", self.shared.network.to_owned()),
            ("LAB_HBONE_ENGINE", self.shared.hbone_engine.clone()),
        ]
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
    }

    /// Keeps the volumes as they are to be; never ends.
    async fn renew(&self, volumes: &[Volume]) {
        let holder = self.holder();
        join_all(volumes.iter().map(|volume| self.renew_one(volume, &holder))).await;
        std::future::pending().await
    }

    async fn renew_one(&self, volume: &Volume, holder: &Holder) {
        let mut next = volume.renew_after();
        while let Some(pause) = next {
            tokio::time::sleep(pause).await;
            next = match volume.write(&self.shared.objects, holder).await {
                Ok(()) => volume.renew_after(),
                Err(error) => {
                    progress(format!("{}: cannot renew a volume: {error:#}", self.name));
                    Some(LONGEST_BACKOFF)
                }
            };
        }
    }

    /// Keeps the containers running and says whether they are ready.
    async fn run(&self, ground: &Ground, pod: &Pod, containers: &mut [Running]) {
        let policy = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.restart_policy.as_deref());
        let node = &self.shared.namespaces[&self.node];
        let address = match ground {
            Ground::Host => self.node.uplink().v4,
            Ground::Own(sandbox) => sandbox.addresses.v4,
        };
        let netns = self.netns(ground);
        let programs = &self.shared.programs;
        let mut written = true;
        loop {
            let mut changed = false;
            let mut complaint = None;
            self.assign_ports(containers).await;
            for container in containers.iter_mut() {
                changed |= container.keep_running(programs, &netns, policy);
                if container.role == Role::Init {
                    container.ready = container.finished && !container.has_failed();
                    if container.ready {
                        continue;
                    }
                    complaint = Some(format!(
                        "init container {}: {}",
                        container.name,
                        container.why_not_ready()
                    ));
                    break;
                }
                let limit = if container.ready {
                    probe::READY_TIMEOUT
                } else {
                    probe::TIMEOUT
                };
                let answer = match container.child {
                    Some(_) => {
                        let answer = container.check.ask(node, address.into(), limit).await;
                        answer.and(container.run_probe(programs, &netns).await)
                    }
                    None => Err(container.why_not_ready()),
                };
                changed |= container.ready != answer.is_ok();
                container.ready = answer.is_ok();
                let why = answer
                    .err()
                    .map(|why| format!("container {}: {why}", container.name));
                complaint = complaint.or(why);
            }
            let phase = phase(containers);
            if matches!(phase, Phase::Succeeded | Phase::Failed) {
                for container in containers.iter_mut() {
                    container.kill().await;
                }
                let why = complaint.filter(|_| phase == Phase::Failed);
                while !self
                    .report(Some(ground), containers, phase, why.clone())
                    .await
                {
                    tokio::time::sleep(LONGEST_BACKOFF).await;
                }
                return std::future::pending().await;
            }
            let ready = containers.iter().all(|container| container.ready);
            // What could not be written, as on a full disk, is written again.
            if changed || !ready || !written {
                written = self
                    .report(Some(ground), containers, phase, complaint)
                    .await;
            }
            if written {
                containers.iter_mut().for_each(Running::order_recorded);
            }
            tokio::time::sleep(if ready {
                PROBE_READY_EVERY
            } else {
                PROBE_EVERY
            })
            .await;
        }
    }

    /// Gives each stand-in the ports that it declares. The first also gets the target ports of the pod's Services that no
    /// container declares, unless a real program without declared ports may be listening on them.
    async fn assign_ports(&self, containers: &mut [Running]) {
        if !containers.iter().any(|container| container.is_stand_in) {
            return;
        }
        let real = containers
            .iter()
            .filter(|one| !one.is_stand_in && one.role != Role::Init);
        let mut taken: BTreeSet<u16> = real.clone().flat_map(|one| one.ports.clone()).collect();
        let mut undeclared = BTreeSet::new();
        if real.clone().all(|container| !container.ports.is_empty()) {
            let services = self.shared.services.borrow();
            let ports = services
                .values()
                .map(|one| stand_in::target_ports(one, &self.pod));
            undeclared.extend(ports.flatten());
            undeclared.retain(|port| containers.iter().all(|one| !one.ports.contains(port)));
        }
        for container in containers.iter_mut().filter(|one| one.is_stand_in) {
            let ports = &(&container.ports | &std::mem::take(&mut undeclared)) - &taken;
            container.serve(&ports).await;
            taken.extend(ports);
        }
    }

    fn netns(&self, ground: &Ground) -> PathBuf {
        match ground {
            Ground::Host => self.shared.state.netns(&Place::Node(self.node)),
            Ground::Own(sandbox) => sandbox.netns.clone(),
        }
    }

    /// Asks the containers to end, waits for their grace period, then makes them.
    async fn end(self, ground: Ground, mut containers: Vec<Running>) {
        if self.has_no_power() {
            return self.vanish(ground, containers).await;
        }
        let grace = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.termination_grace_period_seconds)
            .unwrap_or(30);
        let mut grace = Duration::from_secs(u64::try_from(grace).unwrap_or_default());
        if self.shared.ending.get() {
            grace = grace.min(LAST_GRACE);
        }
        for child in containers.iter_mut().flat_map(Running::children) {
            if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                // It may have ended by itself between the two calls.
                let _already_gone = kill(Pid::from_raw(pid), Signal::SIGTERM);
            }
        }
        let ends = async {
            for child in containers.iter_mut().flat_map(Running::children) {
                let _status = child.wait().await;
            }
        };
        let _killed_below = tokio::time::timeout(grace, ends).await;
        for container in &mut containers {
            container.kill().await;
        }
        if let Ground::Own(sandbox) = &ground
            && !self.shared.ending.get()
            && let Err(error) = self.shared.runtimes[&self.node].remove(sandbox).await
        {
            progress(format!("{}: {error:#}", self.name));
        }
        self.forget().await;
    }

    fn has_no_power(&self) -> bool {
        self.shared.without_power.borrow().contains_key(&self.node)
    }

    /// Nobody is asked, nobody is told: the network goes first, or the kernel would end the connections of what it kills.
    async fn vanish(self, ground: Ground, mut containers: Vec<Running>) {
        if let Ground::Own(sandbox) = &ground
            && let Err(error) = self.shared.runtimes[&self.node].vanish(sandbox).await
        {
            progress(format!("{}: {error:#}", self.name));
        }
        for container in &mut containers {
            container.kill().await;
        }
    }

    async fn forget(&self) {
        self.shared.cgroups.remove(self.own_uid());
        // A record that was never written need not be removed.
        let _no_record = std::fs::remove_file(self.shared.state.pod_record(&self.name));
        let _no_names = std::fs::remove_file(self.shared.state.resolv_conf_of(&self.name));
        self.shared.finalize(&self.name, &self.uid).await;
    }

    fn addresses(&self, ground: Option<&Ground>) -> Option<crate::topology::Pair> {
        match ground? {
            Ground::Host => Some(self.node.uplink()),
            Ground::Own(sandbox) => Some(sandbox.addresses),
        }
    }

    /// Writes the pod's status into the cluster and the lab's record of it; true if both are written.
    async fn report(
        &self,
        ground: Option<&Ground>,
        containers: &[Running],
        phase: Phase,
        message: Option<String>,
    ) -> bool {
        let ready = !containers.is_empty() && containers.iter().all(|container| container.ready);
        let status = self
            .say(self.status(ground, containers, ready, phase, message.as_deref()))
            .await;
        if let Err(error) = &status {
            progress(format!("{}: cannot write its status: {error:#}", self.name));
        }
        let recorded = self.record(ground, containers, phase, message);
        self.shared.set_ready(&self.name, &self.uid, ready);
        status.is_ok() && recorded
    }

    async fn say(&self, status: Partial) -> Result<()> {
        let objects = &self.shared.objects;
        if objects.are_served() && self.told.borrow().as_ref() == Some(&status) {
            return Ok(());
        }
        objects.say(&self.name.key(), &self.uid, &status).await?;
        *self.told.borrow_mut() = Some(status);
        Ok(())
    }

    fn status(
        &self,
        ground: Option<&Ground>,
        containers: &[Running],
        ready: bool,
        phase: Phase,
        message: Option<&str>,
    ) -> Partial {
        let condition = |kind: &str, holds: bool| {
            let mut condition =
                json!({"type": kind, "status": if holds { "True" } else { "False" }});
            if let Some(message) = message.filter(|_| !holds) {
                condition["message"] = json!(message);
            }
            condition
        };
        let host = self.node.uplink();
        let mut status = json!({
            "phase": phase,
            "hostIP": host.v4,
            "hostIPs": host.both().map(|ip| json!({"ip": ip})),
            "conditions": [
                condition("Initialized", containers.iter().all(|one| one.role != Role::Init || one.ready)),
                condition("PodReadyToStartContainers", ground.is_some()),
                condition("ContainersReady", ready),
                condition("Ready", ready),
            ],
        });
        let (main, init): (Vec<_>, Vec<_>) =
            containers.iter().partition(|one| one.role == Role::Main);
        for (field, list) in [("containerStatuses", main), ("initContainerStatuses", init)] {
            if !list.is_empty() {
                status[field] = list.into_iter().map(Running::status).collect();
            }
        }
        if let Some(addresses) = self.addresses(ground) {
            status["podIP"] = json!(addresses.v4);
            status["podIPs"] = json!(addresses.both().map(|ip| json!({"ip": ip})));
            status["startTime"] = json!(
                self.pod
                    .metadata
                    .creation_timestamp
                    .as_ref()
                    .map_or_else(|| json!(now()), |time| json!(time))
            );
        }
        let serde_json::Value::Object(status) = status else {
            unreachable!("broken invariant: status is an object")
        };
        Partial {
            status,
            ..Partial::default()
        }
    }

    fn record(
        &self,
        ground: Option<&Ground>,
        containers: &[Running],
        phase: Phase,
        message: Option<String>,
    ) -> bool {
        let record = PodRecord {
            pod: self.name.clone(),
            uid: self.uid.clone(),
            node: self.node,
            netns: ground.map(|ground| self.netns(ground)).unwrap_or_default(),
            addresses: self.addresses(ground),
            host_network: self.host_network(),
            containers: [Role::Main, Role::Sidecar]
                .iter()
                .flat_map(|role| containers.iter().filter(|one| one.role == *role))
                .map(Running::record)
                .collect(),
            phase,
            message,
        };
        let written = write_json(&self.shared.state.pod_record(&self.name), &record);
        if let Err(error) = &written {
            progress(format!("{}: cannot write its record: {error:#}", self.name));
        }
        written.is_ok()
    }
}

/// The phase of a pod whose containers have been planned.
fn phase(containers: &[Running]) -> Phase {
    let of = |role| containers.iter().filter(move |one| one.role == role);
    if of(Role::Init).any(|init| init.finished && init.has_failed()) {
        Phase::Failed
    } else if of(Role::Init).any(|init| !init.finished) {
        Phase::Pending
    } else if of(Role::Main).any(|main| !main.finished) {
        Phase::Running
    } else if of(Role::Main).any(Running::has_failed) {
        Phase::Failed
    } else {
        Phase::Succeeded
    }
}
