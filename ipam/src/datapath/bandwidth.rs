// SPDX-License-Identifier: Apache-2.0
//! A pod's bandwidth limits: a token bucket filter on each end of its veth pair, which goes away with the pair.

use std::io;

use futures_util::StreamExt as _;
use netlink_packet_core::{
    DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};
use rtnetlink::Handle;
use serde::Deserialize;

use super::netlink::failed;

/// Holds the largest packet of segmentation offload.
const MIN_BURST_BYTES: u64 = 80 << 10;
/// How long a packet may wait in the queue, and for how long a pod may save up its rate by default.
const QUEUE_MILLIS: u64 = 25;

/// The CNI capability `bandwidth`, in bits and bits per second. A rate of 0 is no limit. containerd capitalizes the keys.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Bandwidth {
    #[serde(alias = "IngressRate")]
    pub ingress_rate: u64,
    #[serde(alias = "IngressBurst")]
    pub ingress_burst: u64,
    #[serde(alias = "EgressRate")]
    pub egress_rate: u64,
    #[serde(alias = "EgressBurst")]
    pub egress_burst: u64,
}

/// Limits what an interface sends.
pub(super) async fn limit(
    handle: &Handle,
    interface: u32,
    rate_bits: u64,
    burst_bits: u64,
) -> io::Result<()> {
    if rate_bits == 0 {
        return Ok(());
    }
    let mut message = TcMessage::with_index(interface.cast_signed());
    message.header.parent = TcHandle::ROOT;
    message.attributes = vec![
        TcAttribute::Kind("tbf".into()),
        TcAttribute::Options(options(rate_bits, burst_bits)),
    ];
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::NewQdisc(message));
    request.header.flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE;

    let send = async {
        match handle
            .request(request)?
            .next()
            .await
            .transpose()?
            .map(|reply| reply.payload)
        {
            Some(NetlinkPayload::Error(error)) if !error.is_ack() => {
                Err(rtnetlink::Error::NetlinkError(error))
            }
            _ => Ok(()),
        }
    };
    send.await.map_err(failed(format!(
        "limiting the bandwidth to {rate_bits} bit/s, which needs the kernel module sch_tbf"
    )))
}

/// The layout and the constants are from linux/pkt_sched.h.
fn options(rate_bits: u64, burst_bits: u64) -> Vec<TcOption> {
    const TCA_TBF_PARMS: u16 = 1;
    const TCA_TBF_RATE64: u16 = 4;
    const TCA_TBF_BURST: u16 = 6;
    const TC_LINKLAYER_ETHERNET: u8 = 1;
    let word = |value: u64| u32::try_from(value).unwrap_or(u32::MAX).to_ne_bytes();

    let rate = rate_bits.div_ceil(8);
    let queue = rate / 1000 * QUEUE_MILLIS;
    // The annotations have no burst, so runtimes pass the largest number. That would exempt hundreds of megabytes.
    let burst = if (1..i32::MAX as u64).contains(&burst_bits) {
        burst_bits / 8
    } else {
        queue
    };
    let burst = burst.max(MIN_BURST_BYTES);

    // `struct tc_tbf_qopt`: the link layer, the rate, and the length of the queue.
    let mut parameters = vec![0; 36];
    parameters[1] = TC_LINKLAYER_ETHERNET;
    parameters[8..12].copy_from_slice(&word(rate));
    parameters[24..28].copy_from_slice(&word(burst + queue));

    let options = [
        (TCA_TBF_PARMS, parameters),
        (TCA_TBF_RATE64, rate.to_ne_bytes().into()),
        (TCA_TBF_BURST, word(burst).into()),
    ];
    options
        .map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value)))
        .into()
}
