// SPDX-License-Identifier: Apache-2.0
//! The lifecycle of one pod: sandbox, containers, probes and termination.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cluster::StatusPatch;
use futures_util::future::join_all;
use kinds::Pod;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio_util::sync::CancellationToken;

use super::container_state::{ContainerRole, ContainerState, INITIAL_BACKOFF, MAX_BACKOFF};
use super::plan::PodPlan;
use super::status::{PodStatus, phase};
use super::{KubeletState, stand_in};
use crate::kubernetes::tokens::ObjectRef;
use crate::lab::objects::TokenHolder;
use crate::lab::sandbox::Sandbox;
use crate::lab::variables::Variables;
use crate::lab::volumes::{Volume, volumes};
use crate::lab::{probe, progress};
use crate::state::{Phase, write_json};
use crate::topology::{CONTROL_PLANE_PORT, IpPair, Location, Node, PodName};

/// Runs one pod from sandbox creation to removal.
pub(super) struct PodRunner {
    pub(super) shared: Rc<KubeletState>,
    pub(super) pod: Arc<Pod>,
    pub(super) name: PodName,
    pub(super) uid: String,
    pub(super) node: Node,
    pub(super) stop: CancellationToken,
    /// The last status written, to skip duplicate writes to the API server. No other writer changes it.
    pub(super) last_status: RefCell<Option<StatusPatch>>,
}

/// The network namespace of a pod's containers.
enum PodNetwork {
    /// The node's own namespace.
    Host,
    Sandbox(Box<Sandbox>, IpPair),
}

/// How a pod has ended whose containers do not restart.
struct Completion {
    phase: Phase,
    reason: Option<String>,
}

/// Annotation that requests the last octet of the pod's address, from 10 to 249.
const HOST_ANNOTATION: &str = "lab.culvert/host";
/// The annotation on a static pod's mirror pod that holds the kubelet's own UID for the pod.
const STATIC_UID_ANNOTATION: &str = "kubernetes.io/config.hash";
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const READY_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(1);

impl PodRunner {
    pub(super) async fn run(self) {
        self.write_record(&self.status(None, &[], Phase::Pending, None));
        let Some(network) = self.set_up_network().await else {
            if !self.is_rebooting() {
                self.clean_up().await;
            }
            return;
        };
        let mut containers = Vec::new();
        let running = async {
            let (pod, volumes);
            (pod, volumes, containers) = self.prepare(&network).await;
            tokio::select! {
                completion = self.run_containers(&network, &pod, &mut containers) => Some(completion),
                () = self.renew(&volumes) => None,
            }
        };
        let completion = self.stop.run_until_cancelled(running).await.flatten();
        match completion {
            Some(completion) => self.complete(network, &containers, completion).await,
            None => self.terminate(network, containers).await,
        }
    }

    /// Like the kubelet, reports the final phase only after the sandbox is gone.
    async fn complete(
        &self,
        network: PodNetwork,
        containers: &[ContainerState],
        completion: Completion,
    ) {
        self.remove_sandbox(&network).await;

        let Completion { phase, reason } = completion;
        let reporting = async {
            while !self
                .report(Some(&network), containers, phase, reason.clone())
                .await
            {
                tokio::time::sleep(MAX_BACKOFF).await;
            }
        };
        self.stop.run_until_cancelled(reporting).await;

        self.stop.cancelled().await;
        if !self.is_rebooting() {
            self.clean_up().await;
        }
    }

    /// Writes the volumes and plans the containers. The pod stays pending until every referenced object exists: it may
    /// be created soon, and a controller would replace a failed pod endlessly.
    async fn prepare(&self, network: &PodNetwork) -> (Arc<Pod>, Vec<Volume>, Vec<ContainerState>) {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let reason = match self.try_prepare(network).await {
                Ok(prepared) => return prepared,
                Err(error) => Some(format!("{error:#}")),
            };
            self.report(Some(network), &[], Phase::Pending, reason)
                .await;
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Creates the pod's directory, and removes the files of an earlier pod with the same name.
    fn claim_dir(&self) -> Result<()> {
        let owner = self.dir().join(".uid");
        if std::fs::read_to_string(&owner).is_ok_and(|uid| uid != self.uid) {
            std::fs::remove_dir_all(self.dir()).context("an earlier pod's volumes")?;
        }
        crate::host::environment::private_directory(&self.dir())?;
        std::fs::write(owner, &self.uid).context("the pod's directory")
    }

    async fn try_prepare(
        &self,
        network: &PodNetwork,
    ) -> Result<(Arc<Pod>, Vec<Volume>, Vec<ContainerState>)> {
        let pod = self
            .shared
            .objects
            .full_pod(&self.pod, &self.name.key())
            .await?;
        self.claim_dir()?;
        if let Some(kubeconfig) = self.shared.objects.kubeconfig(&self.api_token()) {
            write_json(&self.kubeconfig(), &kubeconfig)?;
        }
        let subject = self.token_subject();
        let variables = self.variables(network);
        let volumes = volumes(&pod, &self.dir(), &variables)?;
        for volume in &volumes {
            volume.write(&self.shared.objects, &subject).await?;
        }
        let plan = PodPlan {
            shared: &self.shared,
            pod: &pod,
            spec: pod.spec.as_ref().context("the pod has no spec")?,
            name: &self.name,
            node: self.node,
            dir: self.dir(),
            variables,
            resolv_conf: self.resolv_conf()?,
            cgroup: self.shared.cgroups.for_pod(self.runtime_uid()),
        };
        let containers = plan.containers().await?;
        Ok((pod, volumes, containers))
    }

    /// The pod's kubeconfig, which uses [`Self::api_token`].
    fn kubeconfig(&self) -> PathBuf {
        self.dir().join("kubeconfig")
    }

    /// The token in the volume `api`, if the pod has one.
    fn api_token(&self) -> PathBuf {
        self.dir().join("api").join("token")
    }

    /// Creates the sandbox, retrying with backoff. `None` if the pod is deleted first.
    async fn set_up_network(&self) -> Option<PodNetwork> {
        if self.host_network() {
            return Some(PodNetwork::Host);
        }
        let containers = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        let ports =
            Vec::from_iter(containers.flat_map(|container| container.ports.iter().flatten()));
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let requested = self.requested_host();
            let attempt = self.shared.runtimes[&self.node].add(
                &self.name,
                self.runtime_uid(),
                requested,
                &ports,
            );
            match attempt.await {
                Ok((sandbox, addresses)) => {
                    return Some(PodNetwork::Sandbox(Box::new(sandbox), addresses));
                }
                Err(error) => {
                    let reason = Some(format!("{error:#}"));
                    self.report(None, &[], Phase::Pending, reason).await;
                }
            }
            tokio::select! {
                () = tokio::time::sleep(backoff) => {}
                () = self.stop.cancelled() => return None,
            }
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// The last octet of the address that the pod requests, as some CNI plugins allow.
    fn requested_host(&self) -> Option<u8> {
        self.annotation(HOST_ANNOTATION)?.parse().ok()
    }

    /// The UID that the kubelet and the runtime use. It differs from the API object's only for a static pod.
    fn runtime_uid(&self) -> &str {
        self.annotation(STATIC_UID_ANNOTATION).unwrap_or(&self.uid)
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

    /// Writes the pod's resolv.conf. `hostNetwork` pods use the node's.
    fn resolv_conf(&self) -> Result<Option<PathBuf>> {
        if self.host_network() {
            return Ok(None);
        }
        let path = self.shared.state.pod_resolv_conf(&self.name);
        crate::lab::resolver::write_pod_conf(&path, &self.name.namespace)?;
        Ok(Some(path))
    }

    fn dir(&self) -> PathBuf {
        self.shared
            .state
            .node(self.node)
            .join("volumes")
            .join(self.name.slug())
    }

    fn token_subject(&self) -> TokenHolder {
        let spec = self.pod.spec.as_ref();
        let account = spec.and_then(|spec| spec.service_account_name.as_deref());
        TokenHolder {
            namespace: self.name.namespace.clone(),
            account: account.unwrap_or("default").to_owned(),
            pod: ObjectRef {
                name: self.name.name.clone(),
                uid: self.uid.clone(),
            },
            node: self.node,
        }
    }

    /// The `LAB_*` variables that a container can reference as `$(…)`.
    fn variables(&self, network: &PodNetwork) -> Variables {
        let state = &self.shared.state;
        let path = |path: PathBuf| path.display().to_string();
        [
            ("LAB_POD_IP", self.addresses(network).v4.to_string()),
            ("LAB_HOST_IP", self.node.uplink().v4.to_string()),
            ("LAB_SOURCE", self.shared.objects.source_argument()),
            // Unused without an API server.
            ("LAB_KUBECONFIG", path(self.kubeconfig())),
            ("LAB_NODE_DIR", path(state.node(self.node))),
            ("LAB_VOLUMES", path(self.dir())),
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

    /// Refreshes the volumes. Never returns.
    async fn renew(&self, volumes: &[Volume]) {
        let subject = self.token_subject();
        join_all(
            volumes
                .iter()
                .map(|volume| self.renew_one(volume, &subject)),
        )
        .await;
        std::future::pending().await
    }

    async fn renew_one(&self, volume: &Volume, subject: &TokenHolder) {
        let mut next = volume.renew_after();
        while let Some(delay) = next {
            tokio::time::sleep(delay).await;
            next = match volume.write(&self.shared.objects, subject).await {
                Ok(()) => volume.renew_after(),
                Err(error) => {
                    progress(format!("{}: cannot renew a volume: {error:#}", self.name));
                    Some(MAX_BACKOFF)
                }
            };
        }
    }

    /// Keeps the containers running, probes them and reports their readiness.
    async fn run_containers(
        &self,
        network: &PodNetwork,
        pod: &Pod,
        containers: &mut [ContainerState],
    ) -> Completion {
        let policy = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.restart_policy.as_deref());
        let node = &self.shared.namespaces[&self.node];
        let address = self.addresses(network).v4;
        let netns = self.netns(network);
        let binaries = &self.shared.binaries;
        let mut written = true;
        loop {
            let mut changed = false;
            let mut problem = None;
            self.assign_ports(containers).await;
            for container in containers.iter_mut() {
                changed |= container.keep_running(binaries, &netns, policy);
                if container.role == ContainerRole::Init {
                    container.ready = container.finished && !container.has_failed();
                    if container.ready {
                        continue;
                    }
                    problem = Some(format!(
                        "init container {}: {}",
                        container.name,
                        container.unready_reason()
                    ));
                    break;
                }
                let timeout = if container.ready {
                    probe::READY_TIMEOUT
                } else {
                    probe::TIMEOUT
                };
                let result = match container.child {
                    Some(_) => {
                        let result = container.check.run(node, address.into(), timeout).await;
                        result.and(container.run_probe(binaries, &netns).await)
                    }
                    None => Err(container.unready_reason()),
                };
                changed |= container.ready != result.is_ok();
                container.ready = result.is_ok();
                let reason = result
                    .err()
                    .map(|reason| format!("container {}: {reason}", container.name));
                problem = problem.or(reason);
                container.awaited &= !container.ready;
                if container.awaited {
                    break;
                }
            }
            let phase = phase(containers);
            if matches!(phase, Phase::Succeeded | Phase::Failed) {
                for container in containers.iter_mut() {
                    container.kill().await;
                }
                let reason = problem.filter(|_| phase == Phase::Failed);
                return Completion { phase, reason };
            }
            let ready = containers.iter().all(|container| container.ready);
            // Retry a failed write, such as on a full disk.
            if changed || !ready || !written {
                written = self.report(Some(network), containers, phase, problem).await;
            }
            if written {
                containers.iter_mut().for_each(ContainerState::ack_upgrade);
            }
            tokio::time::sleep(if ready {
                READY_PROBE_INTERVAL
            } else {
                PROBE_INTERVAL
            })
            .await;
        }
    }

    /// Gives each stand-in the ports that it declares. The first also gets the target ports of the pod's Services that
    /// no container declares, unless a real container without declared ports may be listening on them.
    async fn assign_ports(&self, containers: &mut [ContainerState]) {
        if !containers.iter().any(|container| container.is_stand_in) {
            return;
        }
        let real = containers
            .iter()
            .filter(|container| !container.is_stand_in && container.role != ContainerRole::Init);
        let mut used: BTreeSet<u16> = real
            .clone()
            .flat_map(|container| container.ports.clone())
            .collect();
        let mut undeclared = BTreeSet::new();
        if real.clone().all(|container| !container.ports.is_empty()) {
            let services = self.shared.services.borrow();
            let ports = services
                .values()
                .map(|service| stand_in::target_ports(service, &self.pod));
            undeclared.extend(ports.flatten());
            undeclared.retain(|port| {
                containers
                    .iter()
                    .all(|container| !container.ports.contains(port))
            });
        }
        for container in containers
            .iter_mut()
            .filter(|container| container.is_stand_in)
        {
            let ports = &(&container.ports | &std::mem::take(&mut undeclared)) - &used;
            container.serve(&ports).await;
            used.extend(ports);
        }
    }

    fn netns(&self, network: &PodNetwork) -> PathBuf {
        match network {
            PodNetwork::Host => self.shared.state.netns(&Location::Node(self.node)),
            PodNetwork::Sandbox(sandbox, _) => sandbox.netns.clone(),
        }
    }

    /// Sends SIGTERM to the containers, and to the sidecars when those have exited. Kills all after the grace period.
    async fn terminate(self, network: PodNetwork, mut containers: Vec<ContainerState>) {
        if self.is_rebooting() {
            return self.power_off(network, containers).await;
        }
        let grace = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.termination_grace_period_seconds)
            .unwrap_or(30);
        let mut grace = Duration::from_secs(u64::try_from(grace).unwrap_or_default());
        if self.shared.shutting_down.get() {
            grace = grace.min(SHUTDOWN_GRACE_PERIOD);
        }
        let (sidecars, others): (Vec<_>, Vec<_>) = containers
            .iter_mut()
            .partition(|container| container.role == ContainerRole::Sidecar);
        let exits = async {
            join_all(others.into_iter().map(stop_container)).await;
            join_all(sidecars.into_iter().map(stop_container)).await;
        };
        let _killed_below = tokio::time::timeout(grace, exits).await;
        for container in &mut containers {
            container.kill().await;
        }
        self.remove_sandbox(&network).await;
        self.clean_up().await;
    }

    async fn remove_sandbox(&self, network: &PodNetwork) {
        if let PodNetwork::Sandbox(sandbox, _) = network
            && !self.shared.shutting_down.get()
            && let Err(error) = self.shared.runtimes[&self.node].remove(sandbox).await
        {
            progress(format!("{}: {error:#}", self.name));
        }
    }

    fn is_rebooting(&self) -> bool {
        self.shared.rebooting.borrow().contains_key(&self.node)
    }

    /// Simulates power loss: no SIGTERM, CNI DEL or status update. The network goes first, or the kernel would close
    /// the connections of the killed processes.
    async fn power_off(self, network: PodNetwork, mut containers: Vec<ContainerState>) {
        if let PodNetwork::Sandbox(sandbox, _) = &network
            && let Err(error) = self.shared.runtimes[&self.node].power_off(sandbox).await
        {
            progress(format!("{}: {error:#}", self.name));
        }
        for container in &mut containers {
            container.kill().await;
        }
    }

    async fn clean_up(&self) {
        self.shared.cgroups.remove(self.runtime_uid());
        // These files may never have been written.
        let _no_record = std::fs::remove_file(self.shared.state.pod_record(&self.name));
        let _no_resolv_conf = std::fs::remove_file(self.shared.state.pod_resolv_conf(&self.name));
        self.shared.finalize(&self.name, &self.uid).await;
    }

    fn addresses(&self, network: &PodNetwork) -> IpPair {
        match network {
            PodNetwork::Host => self.node.uplink(),
            PodNetwork::Sandbox(_, addresses) => *addresses,
        }
    }

    /// Writes the pod's status to the cluster, and its record to the state directory. Returns whether both succeeded.
    async fn report(
        &self,
        network: Option<&PodNetwork>,
        containers: &[ContainerState],
        phase: Phase,
        message: Option<String>,
    ) -> bool {
        let status = self.status(network, containers, phase, message);
        let patch = status.patch(self.last_status.borrow().as_ref());
        let written = self.write_status(patch).await;
        if let Err(error) = &written {
            progress(format!("{}: cannot write its status: {error:#}", self.name));
        }
        let recorded = self.write_record(&status);
        self.shared
            .set_ready(&self.name, &self.uid, status.is_ready());
        written.is_ok() && recorded
    }

    fn status<'a>(
        &'a self,
        network: Option<&PodNetwork>,
        containers: &'a [ContainerState],
        phase: Phase,
        message: Option<String>,
    ) -> PodStatus<'a> {
        PodStatus {
            pod: &self.pod,
            node: self.node,
            netns: network.map(|network| self.netns(network)),
            addresses: network.map(|network| self.addresses(network)),
            ip_family: self.shared.ip_family,
            host_network: self.host_network(),
            containers,
            phase,
            message,
        }
    }

    async fn write_status(&self, status: StatusPatch) -> Result<()> {
        let objects = &self.shared.objects;
        if objects.has_api_server() && self.last_status.borrow().as_ref() == Some(&status) {
            return Ok(());
        }
        objects
            .write_status(&self.name.key(), &self.uid, &status)
            .await?;
        *self.last_status.borrow_mut() = Some(status);
        Ok(())
    }

    fn write_record(&self, status: &PodStatus<'_>) -> bool {
        let record = status.record(&self.name, &self.uid);
        let written = write_json(&self.shared.state.pod_record(&self.name), &record);
        if let Err(error) = &written {
            progress(format!("{}: cannot write its record: {error:#}", self.name));
        }
        written.is_ok()
    }
}

/// Sleeps for the container's `preStop` hook, sends SIGTERM to its processes, and waits until they exit.
async fn stop_container(container: &mut ContainerState) {
    if !container.pre_stop_sleep.is_zero() {
        tokio::time::sleep(container.pre_stop_sleep).await;
    }
    for child in container.children() {
        if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
            // It may have exited between the two calls.
            let _already_gone = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }
    for child in container.children() {
        let _status = child.wait().await;
    }
}
