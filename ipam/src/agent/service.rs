// SPDX-License-Identifier: Apache-2.0

//! The operations of the REST API on attachments, and the steps that all operations share.

mod addresses;
mod error;
mod maintenance;

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use http::StatusCode;
use ipam_core::node::{self, Allocation, Allocator, Error, Journal, PoolChoice, Request};
use ipam_core::{Family, Mode, PerFamily};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::time::{ClockId, clock_gettime};
use tokio::sync::{Mutex, MutexGuard};
use tracing::{debug, info, warn};

pub(super) use self::error::ApiError;
use self::error::refuse;
pub(super) use self::maintenance::deferred_deletions;
use super::cloud_routing::CloudRouting;
use super::network_policies::PolicyGate;
use super::pool_lookup::PoolLookup;
use super::state::State;
use super::{capacity, metrics};
use crate::datapath::{self, BlockGate};
use crate::rest::{self, AddressDetails, AttachedAddress, AttachmentKey};

const MAX_OWNER_BYTES: usize = 512;
/// How long an ADD waits for the operator to assign a block, and how often it looks. A failed one costs the kubelet's backoff.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(3);
const BLOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a request has got no address.
struct Shortage {
    message: String,
    /// Whether the operator is expected to assign another block.
    is_temporary: bool,
}

/// The socket of a request.
pub(super) struct Caller(pub(super) OwnedFd);

/// Carries out requests.
pub(super) struct Service {
    state: Arc<State>,
    pools: Option<PoolLookup>,
    routing: Option<Arc<CloudRouting>>,
    blocks: BlockGate,
    policies: Option<PolicyGate>,
    /// Orders the operations that have several steps.
    order: Mutex<()>,
}

impl Service {
    pub(super) fn new(
        state: Arc<State>,
        pools: Option<PoolLookup>,
        routing: Option<Arc<CloudRouting>>,
        blocks: BlockGate,
        policies: Option<PolicyGate>,
    ) -> Self {
        Self {
            state,
            pools,
            routing,
            blocks,
            policies,
            order: Mutex::new(()),
        }
    }

    /// Waits for the caller's turn. If the plugin has given up by then, the runtime may have made the next call for the
    /// same attachment: a late ADD would leak an address, and a late DEL would release one that is in use.
    async fn turn(&self, caller: &Caller) -> Result<MutexGuard<'_, ()>, ApiError> {
        let turn = self.order.lock().await;
        let mut socket = [PollFd::new(caller.0.as_fd(), PollFlags::empty())];
        match poll(&mut socket, PollTimeout::ZERO) {
            Ok(0) => Ok(turn),
            _ => {
                let error =
                    ApiError::new(StatusCode::REQUEST_TIMEOUT, "the client has disconnected");
                warn!(%error, "dropping a request");
                Err(error)
            }
        }
    }

    pub(super) fn health(&self) -> rest::Health {
        self.state.health()
    }

    pub(super) async fn add(
        &self,
        add: rest::AddRequest,
        caller: &Caller,
    ) -> Result<rest::Attachment, ApiError> {
        add.key.validate().map_err(ApiError::invalid)?;
        check_length(&add.owner, &add.pod_uid)?;
        if let Some(has_restarted) = self.state.recovered_pods.lock().get_mut(&add.owner) {
            *has_restarted = true;
        }
        let mut request = Request {
            owner: add.owner,
            pod_uid: add.pod_uid,
            pools: PerFamily::default(),
            attachment: Some(attachment(&add.key)),
            expires: add.expiration,
        };
        let mut turn = self.turn(caller).await?;
        self.apply_deferred(&add.key).map_err(ApiError::internal)?;
        // A repeated ADD needs no pool.
        if self
            .state
            .read(|allocator| allocator.attachment(&attachment(&add.key)).is_empty())
        {
            drop(turn);
            self.choose_pools(&mut request, None, "").await?;
            turn = self.turn(caller).await?;
        }
        let deadline = tokio::time::Instant::now() + BLOCK_TIMEOUT;
        let allocations = loop {
            match self.allocate_next(request.clone()) {
                Ok(allocations) => break allocations,
                Err(shortage)
                    if shortage.is_temporary && tokio::time::Instant::now() < deadline => {}
                Err(shortage) => return Err(refuse(&request.owner, shortage.message)),
            }
            drop(turn);
            tokio::time::sleep(BLOCK_POLL_INTERVAL).await;
            turn = self.turn(caller).await?;
        };
        drop(turn);
        if let Some(routing) = &self.routing {
            // The DEL that follows a failed ADD releases the addresses.
            routing
                .attach(&allocations)
                .await
                .map_err(|error| refuse(&allocations[0].owner, error))?;
        }
        for allocation in &allocations {
            self.blocks
                .wait_for(allocation.ip)
                .await
                .map_err(|error| refuse(&allocation.owner, error))?;
        }
        if let Some(policies) = &self.policies {
            policies
                .wait_for(&allocations)
                .await
                .map_err(|error| refuse(&allocations[0].owner, error))?;
        }
        self.describe_attachment(&allocations)
    }

    async fn choose_pools(
        &self,
        request: &mut Request,
        family: Option<Family>,
        pool: &str,
    ) -> Result<(), ApiError> {
        let families: Vec<_> = self
            .state
            .settings
            .enabled_families()
            .filter(|enabled| family.is_none_or(|wanted| wanted == *enabled))
            .collect();
        match (&self.pools, family) {
            (_, Some(family)) if families.is_empty() => {
                return Err(refuse(&request.owner, Error::FamilyDisabled(family)));
            }
            (Some(pools), _) if pool.is_empty() => {
                let selected = pools
                    .select(&request.owner, &request.pod_uid, &families)
                    .await;
                request.pools = selected.map_err(|error| refuse(&request.owner, error))?;
            }
            (pools, _) => {
                let known = pools.as_ref().and_then(|pools| pools.choice(pool));
                let choice = known.unwrap_or_else(|| PoolChoice {
                    name: pool.into(),
                    skip_masquerade: false,
                });
                families
                    .into_iter()
                    .for_each(|family| request.pools[family] = Some(choice.clone()));
            }
        }
        Ok(())
    }

    fn allocate_next(&self, request: Request) -> Result<Vec<Allocation>, Shortage> {
        if self.state.settings.mode == Mode::DelegatedPlugin {
            return Err(Shortage {
                message: "Operation not supported: with --ipam delegated-plugin, another plugin assigns the addresses".to_owned(),
                is_temporary: false,
            });
        }
        // The pool that has no address. The router's is the default pool.
        let mut failed_pool = None;
        let result = self.state.change(|allocator, journal| {
            // Until the node has its router address, a pod could take the last free address.
            if let Some(family) = self
                .state
                .settings
                .enabled_families()
                .find(|family| self.state.router(*family).is_none())
            {
                return Err(format!("the node has no {family} addresses"));
            }
            let before = allocator.allocations().len();
            let allocations = allocator
                .allocate(request, now(), journal)
                .map_err(|error| {
                    if let Error::Exhausted { pool, .. } | Error::PoolUnavailable { pool, .. } =
                        &error
                    {
                        failed_pool = Some(pool.clone());
                    }
                    error.to_string()
                })?;
            if allocator.allocations().len() > before {
                record("allocate", &allocations);
            }
            Ok(allocations)
        });
        result.map_err(|error| {
            // The demand has grown.
            self.state.notify();
            let settings = &self.state.settings;
            let causes = capacity::causes(
                &self.state,
                failed_pool.as_ref().unwrap_or(&settings.default_pool),
            );
            Shortage {
                is_temporary: settings.mode == Mode::MultiPool
                    && failed_pool.is_some()
                    && causes.is_empty(),
                message: causes
                    .iter()
                    .fold(error, |text, cause| format!("{text}; {cause}")),
            }
        })
    }

    fn describe(&self, allocation: &Allocation) -> AddressDetails {
        let mut details = AddressDetails {
            expiration_uuid: allocation
                .expiry
                .as_ref()
                .map(|expiry| expiry.uuid.clone())
                .unwrap_or_default(),
            skip_masquerade: allocation.skip_masquerade,
            ..AddressDetails::new(allocation.ip)
        };
        if let Some(node) = &*self.state.cilium_node.lock() {
            crate::cloud::node::describe(node, &mut details);
        }
        details
    }

    fn describe_attachment(
        &self,
        allocations: &[Allocation],
    ) -> Result<rest::Attachment, ApiError> {
        let mut attachment = rest::Attachment {
            owner: String::new(),
            addresses: Vec::new(),
            mtu: self.state.problems.datapath.mtu(),
        };
        // A family may have been disabled since the allocation.
        for (allocation, router) in allocations
            .iter()
            .filter_map(|each| Some((each, self.state.router(each.family())?)))
        {
            attachment.owner.clone_from(&allocation.owner);
            let (pool, block) = (allocation.pool.clone(), allocation.block);
            attachment.addresses.push(AttachedAddress {
                pool,
                block,
                router,
                details: self.describe(allocation),
            });
        }
        if attachment.addresses.is_empty() {
            return Err(ApiError::new(
                StatusCode::NOT_FOUND,
                "the attachment has no address",
            ));
        }
        Ok(attachment)
    }

    pub(super) async fn confirm(&self, key: &AttachmentKey) -> Result<(), ApiError> {
        let _turn = self.order.lock().await;
        self.state
            .change(|allocator, journal| allocator.confirm(&attachment(key), journal))?;
        Ok(())
    }

    pub(super) fn lookup(&self, key: &AttachmentKey) -> Result<rest::Attachment, ApiError> {
        let allocations: Vec<_> = self.state.read(|allocator| {
            allocator
                .attachment(&attachment(key))
                .into_iter()
                .cloned()
                .collect()
        });
        self.describe_attachment(&allocations)
    }

    pub(super) async fn delete(
        &self,
        key: &AttachmentKey,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let _turn = self.turn(caller).await?;
        self.release(|allocator, journal| allocator.detach(&attachment(key), journal))?;
        Ok(())
    }

    pub(super) async fn collect(
        &self,
        request: rest::GcRequest,
        caller: &Caller,
    ) -> Result<BTreeSet<AttachmentKey>, ApiError> {
        let _turn = self.turn(caller).await?;
        let valid: Vec<_> = request.valid.iter().map(attachment).collect();
        let stale = self
            .state
            .read(|allocator| keys(allocator.stale(&request.network, &valid)));
        remove_interfaces(stale.clone())
            .await
            .map_err(ApiError::internal)?;
        for Allocation { ip, owner, .. } in
            self.release(|allocator, journal| allocator.collect(&request.network, &valid, journal))?
        {
            info!(%ip, owner, "released the address of an attachment that the runtime does not know");
        }
        Ok(stale)
    }

    fn release(
        &self,
        release: impl FnOnce(&mut Allocator, &mut dyn Journal) -> Result<Vec<Allocation>, Error>,
    ) -> Result<Vec<Allocation>, Error> {
        self.state
            .change(release)
            .inspect(|released| record("release", released))
    }
}

/// Removes the pods' interfaces, which must not keep an address that is released.
async fn remove_interfaces(keys: BTreeSet<AttachmentKey>) -> anyhow::Result<()> {
    let remove = |key| {
        datapath::remove_attachment(&key)
            .with_context(|| format!("removing the interface of {key}"))
    };
    tokio::task::spawn_blocking(move || keys.into_iter().try_for_each(remove)).await?
}

pub(super) fn attachment(key: &AttachmentKey) -> node::Attachment {
    let AttachmentKey {
        network,
        container_id,
        interface,
    } = key.clone();
    node::Attachment {
        network,
        container_id,
        interface,
    }
}

pub(super) fn key_of(allocation: &Allocation) -> Option<AttachmentKey> {
    let node::Attachment {
        network,
        container_id,
        interface,
    } = allocation.attachment.clone()?;
    Some(AttachmentKey {
        network,
        container_id,
        interface,
    })
}

fn keys(allocations: Vec<&Allocation>) -> BTreeSet<AttachmentKey> {
    allocations.into_iter().filter_map(key_of).collect()
}

fn check_length(owner: &str, pod_uid: &str) -> Result<(), ApiError> {
    if owner.len().max(pod_uid.len()) > MAX_OWNER_BYTES {
        return Err(ApiError::invalid(format!(
            "owner and pod-uid must not exceed {MAX_OWNER_BYTES} bytes"
        )));
    }
    Ok(())
}

fn record(action: &'static str, allocations: &[Allocation]) {
    for allocation in allocations {
        debug!(action, ip = %allocation.ip, pool = allocation.pool, owner = allocation.owner, "address event");
        metrics::count_event(action, allocation.family());
    }
}

/// The time since boot, so that a timer survives a restart of the agent.
fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME)
        .expect("broken invariant: Linux has CLOCK_BOOTTIME")
        .into()
}
