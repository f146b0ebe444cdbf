// SPDX-License-Identifier: Apache-2.0
//! Receives the reports of machines, and records their health in an annotation of their WorkloadEntries.
//!
//! The replica that a machine reports to writes that annotation when the health changes, when the reports stop, and
//! every few minutes. The leader covers for a replica that has crashed, and deletes the entries that [`registration`]
//! has created once their machines are gone.

mod registration;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use ca::authenticate::{AUTH_FAILURE_MESSAGE, Caller, CallerWorkload};
use cluster::{Client, RequestError};
use model::index::Index;
use model::{MachineStatus, NamespacedName, wellknown};
use ops::shutdown::DrainSignal;
use parking_lot::{Mutex, RwLock};
use proto::MACHINE_REPORT_INTERVAL;
use proto::machine::machine_service_server::MachineService;
use proto::machine::{MachineReport, MachineReportResponse};
use serde_json::json;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use self::registration::{Registrar, RegistrationError};
use crate::certificates::authenticator::{Authenticator, CallerError};
use crate::clock::now;
use crate::controllers::leader::Leadership;

const FIELD_MANAGER: &str = "culvert-machines";
/// A machine that has missed four reports is disconnected.
const SILENCE: Duration = MACHINE_REPORT_INTERVAL.saturating_mul(4);
/// How often the annotation of a connected machine is rewritten, to show that its replica is alive.
const REFRESH_SECONDS: i64 = 120;
/// How long the entry of a disconnected machine stays, if the control plane has created it.
const RETENTION_SECONDS: i64 = 300;
/// The same if another machine of its namespace has its address. A new entry's first report arrives within this time.
const REPLACED_RETENTION_SECONDS: i64 = 10;
/// Bounds the writes that one machine can cause.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REASON_CHARS: usize = 256;

/// Why a report was not recorded.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Caller(#[from] CallerError),
    #[error("{0} is not a machine")]
    NotAMachine(Box<Caller>),
    #[error(transparent)]
    Registration(#[from] RegistrationError),
    #[error(transparent)]
    Write(#[from] RequestError),
}

/// A machine that reports to this replica.
struct Session {
    last_report: Instant,
    last_write: Option<Instant>,
}

/// What the sweep does to an entry.
#[derive(Debug, PartialEq, Eq)]
enum Expiry {
    Disconnect,
    Delete,
}

pub(crate) struct Machines {
    client: Client,
    index: Arc<RwLock<Index>>,
    callers: Arc<Authenticator>,
    replica: String,
    registrar: Registrar,
    /// Only machines that have an entry get one.
    sessions: Mutex<HashMap<NamespacedName, Session>>,
}

#[tonic::async_trait]
impl MachineService for Machines {
    async fn report(
        &self,
        request: Request<MachineReport>,
    ) -> Result<Response<MachineReportResponse>, Status> {
        let Err(error) = self.handle(request).await else {
            return Ok(Response::new(MachineReportResponse {}));
        };

        // Only a caller that has proved its account learns the reason.
        let (reason, status) = match &error {
            ReportError::Caller(cause) if cause.is_outage() => {
                (cause.label(), Status::unavailable("retry later"))
            }
            ReportError::Caller(cause) => {
                (cause.label(), Status::unauthenticated(AUTH_FAILURE_MESSAGE))
            }
            ReportError::NotAMachine(_) => (
                "not_a_machine",
                Status::permission_denied(error.to_string()),
            ),
            ReportError::Registration(_) => {
                ("registration", Status::permission_denied(error.to_string()))
            }
            ReportError::Write(_) => (
                "write",
                Status::unavailable("the WorkloadEntry cannot be updated"),
            ),
        };
        metrics::counter!("culvert_machine_reports_refused_total", "reason" => reason).increment(1);
        tracing::warn!(reason, %error, "machine report refused");
        Err(status)
    }
}

impl Machines {
    pub(crate) fn new(
        client: Client,
        index: Arc<RwLock<Index>>,
        callers: Arc<Authenticator>,
        replica: String,
    ) -> Self {
        Self {
            registrar: Registrar::new(client.clone(), Arc::clone(&index)),
            client,
            index,
            callers,
            replica,
            sessions: Mutex::default(),
        }
    }

    async fn handle(&self, request: Request<MachineReport>) -> Result<(), ReportError> {
        let (metadata, extensions, report) = request.into_parts();
        let authenticated = self.callers.authenticate(&metadata, extensions.get()).await;
        let caller = match (authenticated, &report.registration) {
            (Err(CallerError::Entry { caller, .. }), Some(registration)) => {
                let entry = entry_of(&caller)?;
                return Ok(self
                    .registrar
                    .register(&entry, &caller.service_account, registration)
                    .await?);
            }
            (authenticated, _) => authenticated?.caller,
        };

        let entry = entry_of(&caller)?;
        let recorded = self
            .index
            .read()
            .machine_status(&entry)
            .cloned()
            .unwrap_or_default();
        let reason = report.unhealthy.chars().filter(|c| !c.is_control());
        let status = MachineStatus {
            replica: self.replica.clone(),
            updated: now().as_second(),
            unhealthy: reason.take(MAX_REASON_CHARS).collect(),
            group: recorded.group.clone(),
        };
        let is_current = recorded.replica == status.replica
            && recorded.unhealthy == status.unhealthy
            && status.updated.abs_diff(recorded.updated) < REFRESH_SECONDS.unsigned_abs();
        if self.record_report(&entry, is_current) {
            self.write(&entry, &status).await?;
        }
        Ok(())
    }

    /// Returns whether to write the entry now. Otherwise a later report does.
    fn record_report(&self, entry: &NamespacedName, is_current: bool) -> bool {
        let last_report = Instant::now();
        let mut sessions = self.sessions.lock();
        let session = sessions.entry(entry.clone()).or_insert(Session {
            last_report,
            last_write: None,
        });
        session.last_report = last_report;

        let is_due = !is_current
            && session
                .last_write
                .is_none_or(|at| at.elapsed() >= MIN_WRITE_INTERVAL);
        if is_due {
            session.last_write = Some(last_report);
        }
        is_due
    }

    async fn write(
        &self,
        entry: &NamespacedName,
        status: &MachineStatus,
    ) -> Result<(), RequestError> {
        let annotations = json!({wellknown::MACHINE_STATUS: json!(status).to_string()});
        let patch = json!({"metadata": {"annotations": annotations}});
        self.client
            .merge(&entry_path(entry), FIELD_MANAGER, &patch)
            .await
            .map(drop)
    }

    /// Takes silent machines out of their services, until the drain.
    pub(crate) async fn sweep(self: Arc<Self>, leadership: Leadership, drain: DrainSignal) {
        // After an outage of the control plane or the API server, the machines need time to report again.
        let mut pause = SILENCE * 3;
        loop {
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = drain.requested() => return,
            }
            pause = MACHINE_REPORT_INTERVAL;

            for (entry, status, expiry) in self.expired(leadership.is_held()) {
                match self.expire(&entry, status, &expiry).await {
                    Ok(()) => tracing::info!(%entry, ?expiry, "a machine no longer reports"),
                    Err(error) if error.code() == Some(404) => {}
                    Err(error) => {
                        tracing::warn!(%entry, %error, "failed to update the WorkloadEntry of a silent machine");
                        pause = SILENCE;
                    }
                }
            }
        }
    }

    fn expired(&self, is_leader: bool) -> Vec<(NamespacedName, MachineStatus, Expiry)> {
        let mut sessions = self.sessions.lock();
        sessions.retain(|_, session| session.last_report.elapsed() < SILENCE);

        let (index, now) = (self.index.read(), now().as_second());
        let connected = index
            .reporting_machines()
            .filter(|(_, status)| !status.replica.is_empty());
        let addresses_in_use: HashSet<_> = connected
            .filter_map(|(entry, status)| registered_address(entry, status))
            .collect();

        let silent = index
            .reporting_machines()
            .filter(|(entry, _)| !sessions.contains_key(entry));
        let expired = silent.filter_map(|(entry, status)| {
            // Two entries with one address would give clients the wrong identity.
            let is_replaced = registered_address(entry, status)
                .is_some_and(|address| addresses_in_use.contains(&address));
            let retention = if is_replaced {
                REPLACED_RETENTION_SECONDS
            } else {
                RETENTION_SECONDS
            };
            let expiry = expiry(status, &self.replica, is_leader.then_some(retention), now)?;
            Some((entry.clone(), status.clone(), expiry))
        });
        expired.collect()
    }

    async fn expire(
        &self,
        entry: &NamespacedName,
        status: MachineStatus,
        expiry: &Expiry,
    ) -> Result<(), RequestError> {
        if *expiry == Expiry::Delete {
            let request = http::Request::delete(entry_path(entry)).body(Vec::new());
            let request = request.map_err(|error| RequestError::Transport(error.to_string()))?;
            return self.client.call(request).await.map(drop);
        }
        let status = MachineStatus {
            replica: String::new(),
            updated: now().as_second(),
            unhealthy: "the machine no longer reports to the control plane".to_owned(),
            group: status.group,
        };
        self.write(entry, &status).await
    }
}

/// The namespace of an entry that the control plane has created, and the part of its name that holds the address.
fn registered_address<'e>(
    entry: &'e NamespacedName,
    status: &MachineStatus,
) -> Option<(&'e str, &'e str)> {
    let address = entry.name.strip_prefix(&status.group)?.strip_prefix('-')?;
    Some((&entry.namespace, address))
}

/// What `replica` does to the entry of a machine that does not report to it. Only the leader has a `retention`, in seconds.
fn expiry(
    status: &MachineStatus,
    replica: &str,
    retention: Option<i64>,
    now: i64,
) -> Option<Expiry> {
    let age = now.saturating_sub(status.updated);
    if status.replica.is_empty() {
        let is_abandoned =
            !status.group.is_empty() && retention.is_some_and(|retention| age > retention);
        return is_abandoned.then_some(Expiry::Delete);
    }
    let has_crashed = retention.is_some() && age > 2 * REFRESH_SECONDS;
    (status.replica == replica || has_crashed).then_some(Expiry::Disconnect)
}

fn entry_of(caller: &Caller) -> Result<NamespacedName, ReportError> {
    match &caller.workload {
        CallerWorkload::Machine { entry } => Ok(NamespacedName::new(
            caller.namespace.as_str(),
            entry.as_str(),
        )),
        CallerWorkload::Pod(_) => Err(ReportError::NotAMachine(Box::new(caller.clone()))),
    }
}

fn collection_path(namespace: &str, plural: &str) -> String {
    format!("/apis/networking.istio.io/v1/namespaces/{namespace}/{plural}")
}

fn entry_path(entry: &NamespacedName) -> String {
    format!(
        "{}/{}",
        collection_path(&entry.namespace, "workloadentries"),
        entry.name
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_two_groups_have_the_same_address_only_in_one_namespace() {
        let address = |namespace: &str, group: &str, host: u8| {
            let entry = NamespacedName::new(
                namespace,
                proto::registered_entry_name(group, [10, 0, 0, host].into()),
            );
            let status = MachineStatus {
                group: group.to_owned(),
                ..MachineStatus::default()
            };
            format!("{:?}", registered_address(&entry, &status).unwrap())
        };

        assert_eq!(address("shop", "db", 1), address("shop", "web-v2", 1));
        assert_ne!(address("shop", "db", 1), address("shop", "web-v2", 2));
        assert_ne!(address("shop", "db", 1), address("bank", "db", 1));
    }

    #[test]
    fn a_silent_machine_is_disconnected_and_only_a_registered_one_is_deleted() {
        let after = |seconds, replica: &str, group: &str, is_leader: bool| {
            let status = MachineStatus {
                replica: replica.to_owned(),
                group: group.to_owned(),
                ..MachineStatus::default()
            };
            expiry(
                &status,
                "own",
                is_leader.then_some(RETENTION_SECONDS),
                seconds,
            )
        };

        assert_eq!(after(0, "own", "", false), Some(Expiry::Disconnect));
        assert_eq!(after(200, "other", "", true), None);
        assert_eq!(after(400, "other", "", false), None);
        assert_eq!(after(400, "other", "", true), Some(Expiry::Disconnect));

        assert_eq!(after(200, "", "db", true), None);
        assert_eq!(after(400, "", "db", false), None);
        assert_eq!(after(400, "", "", true), None);
        assert_eq!(after(400, "", "db", true), Some(Expiry::Delete));
    }
}
