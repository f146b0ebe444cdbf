// SPDX-License-Identifier: Apache-2.0
//! Moves a pod's UDP flows to the next process in a hot restart.
//!
//! All flows share the pod's sockets, so they move with those, and not later with the connections. Only one process reads at a time.
//!
//! ```text
//!  successor                              predecessor
//!    one byte ──────────────────────────►   stops reading; ends its streams cleanly
//!    opens the flows again, and reads  ◄──  the list of tunnelled flows
//!    its end of the channel closes ─────►   if it accepts connections again: opens the flows again, and reads
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use capture::udp::Envelope;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tracing::warn;

use super::flows::{Ends, Flow, Kind};
use super::{Dispatcher, Origin, outbound};

pub(super) type Channel = std::os::unix::net::UnixStream;

/// Its name among the pod's sockets.
pub(super) const CHANNEL: &str = "udp-flows";

const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_LIST_BYTES: u64 = 32 << 20;

/// A format between versions of the program: never reuse a tag or change its meaning.
#[derive(Message)]
struct FlowList {
    #[prost(message, repeated, tag = 1)]
    flows: Vec<FlowState>,
    /// The addresses that must get no plaintext if they are deleted.
    #[prost(string, repeated, tag = 2)]
    tunnelled: Vec<String>,
}

#[derive(Message)]
struct FlowState {
    #[prost(string, tag = 1)]
    local: String,
    #[prost(string, tag = 2)]
    remote: String,
    /// Absent for an inbound flow.
    #[prost(string, optional, tag = 3)]
    endpoint: Option<String>,
    #[prost(bool, tag = 4)]
    is_reversed: bool,
}

/// Runs the dispatcher whenever this process has the flows.
pub(super) async fn run(
    dispatcher: &Dispatcher,
    predecessor: Option<Channel>,
    mut offers: mpsc::Receiver<Channel>,
    mut accept_switch: watch::Receiver<bool>,
) {
    let mut list = FlowList::default();
    // It stays open while this process serves the pod.
    let mut predecessor = predecessor.and_then(|channel| register(channel).ok());
    if let Some(channel) = &mut predecessor {
        match timeout(LIST_TIMEOUT, request_list(channel))
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            Ok(received) => list = received,
            Err(error) => {
                warn!(pod = %dispatcher.pod.info, %error, "UDP flows were not handed over, and start again with their next datagram")
            }
        }
    }

    let tunnelled = &dispatcher.flows.tunnelled;
    if list.tunnelled.is_empty()
        && let Err(error) = tunnelled.recover(dispatcher.pod.netns.clone()).await
    {
        warn!(pod = %dispatcher.pod.info, %error, "failed to read which UDP flows were tunnelled before");
    }
    for address in list.tunnelled.iter().filter_map(|text| text.parse().ok()) {
        tunnelled.record(address);
    }

    loop {
        list.flows
            .iter()
            .for_each(|flow| _ = reopen(dispatcher, flow));
        let mut successor = tokio::select! {
            () = dispatcher.run() => return,
            Some(successor) = next_request(&mut offers) => successor,
        };
        list.flows = dispatcher
            .flows
            .stop()
            .iter()
            .filter_map(|flow| export(flow))
            .collect();

        // The successor's store has not seen these pods. The client's own addresses come last, so a limit drops them last.
        let withdrawn = Vec::from_iter(dispatcher.pod.shared.mesh.read().withdrawn());
        let withdrawn = withdrawn
            .into_iter()
            .map(|ip| (ip, crate::route::udp::ANY_PORT).into());
        list.tunnelled = withdrawn
            .chain(tunnelled.recent())
            .map(|address| address.to_string())
            .collect();

        // An error means the same as the end of the channel.
        if successor.write_all(&list.encode_to_vec()).await.is_ok()
            && successor.shutdown().await.is_ok()
        {
            _ = successor.read_u8().await;
        }
        if accept_switch
            .wait_for(|is_accepting| *is_accepting)
            .await
            .is_err()
        {
            return;
        }
        dispatcher.flows.restart();
    }
}

fn register(channel: Channel) -> io::Result<UnixStream> {
    channel.set_nonblocking(true)?;
    UnixStream::from_std(channel)
}

async fn request_list(channel: &mut UnixStream) -> io::Result<FlowList> {
    channel.write_u8(0).await?;
    let mut encoded = Vec::new();
    channel
        .take(MAX_LIST_BYTES)
        .read_to_end(&mut encoded)
        .await?;
    Ok(FlowList::decode(&*encoded)?)
}

/// Waits for a successor that asks for the flows. One that does not serve UDP closes its channel instead.
async fn next_request(offers: &mut mpsc::Receiver<Channel>) -> Option<UnixStream> {
    loop {
        if let Ok(mut channel) = register(offers.recv().await?)
            && channel.read_u8().await.is_ok()
        {
            return Some(channel);
        }
    }
}

/// `None` for a flow without a tunnel, which needs no state.
fn export(flow: &Flow) -> Option<FlowState> {
    let endpoint = *flow.endpoint.lock();
    (flow.kind == Kind::Inbound || endpoint.is_some()).then(|| FlowState {
        local: flow.ends.local.to_string(),
        remote: flow.ends.remote.to_string(),
        endpoint: endpoint.map(|endpoint| endpoint.to_string()),
        is_reversed: flow.is_reversed.load(Ordering::Relaxed),
    })
}

/// An outbound flow gets a new stream at once, because only its server may be sending. An inbound one queues the
/// application's replies until its client does the same.
fn reopen(Dispatcher { pod, flows, .. }: &Dispatcher, state: &FlowState) -> Option<()> {
    let ends = Ends {
        local: state.local.parse().ok()?,
        remote: state.remote.parse().ok()?,
    };
    if flows.sending(ends).is_some() {
        return None;
    }
    match &state.endpoint {
        Some(endpoint) => {
            let entry = flows.insert(ends, Kind::Outbound);
            *entry.endpoint.lock() = endpoint.parse().ok();
            flows.tunnelled.record(ends.remote);
            let origin = if state.is_reversed {
                Origin::Reply
            } else {
                Origin::Application
            };
            pod.spawn(outbound::serve(
                Arc::clone(pod),
                entry,
                origin,
                Envelope::new(ends.local, ends.remote),
            ));
        }
        None => {
            let entry = flows.insert(ends, Kind::Inbound);
            pod.spawn(async move { entry.linger().await });
        }
    }
    Some(())
}
