// SPDX-License-Identifier: Apache-2.0
//! Asks the gRPC authorizers of CUSTOM policies about a connection that is relayed as TCP, as Envoy's network filter does.
//! The check has only the two peers.

use admin_api::cause::{Cause, Code};
use l7_rules::authz::ext_authz::{CheckPeer, CheckResult, ExtAuthzConfig, OnError};
use spiffe::SpiffeId;

use super::provider::{CheckFailure, Provider};
use crate::downstream::DownstreamConnection;
use crate::failure::{Denial, Failure};
use crate::policy::{ConnectionAttrs, EffectivePolicies, rule_object};
use crate::telemetry::ProviderResult;

/// Call it after the connection is authorized, and before any byte is relayed.
pub(crate) async fn ask_authorizers(downstream: &DownstreamConnection) -> Result<(), Failure> {
    for attrs in downstream.tracked.attrs().views() {
        ask_for(downstream, attrs).await?;
    }
    Ok(())
}

async fn ask_for(
    downstream: &DownstreamConnection,
    attrs: &ConnectionAttrs,
) -> Result<(), Failure> {
    let proxy = &downstream.proxy;
    if attrs
        .opaque
        .get()
        .is_none_or(|opaque| opaque.authorizers.is_empty())
    {
        return Ok(());
    }

    // If a policy has added an authorizer since, the connection is being closed.
    let policies = EffectivePolicies::of(&proxy.state.read(), attrs)?;
    for (custom, config) in policies.connection_checks(attrs) {
        let (rule, name) = (custom.rule, custom.authorizer);
        if let Some(simulation) = &proxy.simulation {
            simulation
                .trace()
                .decision
                .authorizers
                .push(format!("{name} by {rule}"));
            simulation.skip(format_args!("the authorizer {name}"));
            continue;
        }

        let (result, refusal) = match Box::pin(check(downstream, config)).await {
            Ok(CheckResult::Allowed(_)) => (ProviderResult::Allowed, None),
            Ok(CheckResult::Denied(_)) => (
                ProviderResult::Denied,
                Some("refused the connection".to_owned()),
            ),
            Err(reason) if config.on_error == OnError::FailOpen => {
                tracing::warn!(authorizer = name, policy = rule.policy, %reason, "ext_authz check failed, allowing the connection (fail open)");
                (ProviderResult::FailedOpen, None)
            }
            Err(reason) => (ProviderResult::Error, Some(reason.to_string())),
        };
        proxy.recorder.count_ext_authz_check(name, result);
        if let Some(reason) = refusal {
            let cause = Cause::new(Code::ExternalAuthorization, rule_object(rule));
            let denial = Denial::new(
                cause,
                format_args!("denied by {rule}: authorizer {name:?}: {reason}"),
            );
            return Err(Failure::Denied(denial));
        }
    }
    Ok(())
}

async fn check(
    downstream: &DownstreamConnection,
    config: &ExtAuthzConfig,
) -> Result<CheckResult, CheckFailure> {
    let DownstreamConnection { proxy, peer, .. } = downstream;
    let source = CheckPeer {
        address: peer.addr,
        principal: peer.identity.as_ref().map_or("", SpiffeId::as_str),
    };
    let destination = CheckPeer {
        address: downstream.tracked.attrs().destination,
        principal: proxy.local.identity.as_str(),
    };

    let provider = Provider {
        service: &config.service,
        destination: None,
        is_grpc: true,
    };
    let reply = provider
        .call(downstream, config.encode_connection(source, destination))
        .await?;
    Ok(config.decode(&reply.head, reply.body, reply.trailers.as_ref())?)
}
