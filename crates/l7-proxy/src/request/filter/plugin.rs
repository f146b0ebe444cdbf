// SPDX-License-Identifier: Apache-2.0
//! Runs the HTTP plugins of one phase on a request's headers. In a build without Wasm, applies their fail strategies.

use l7_rules::plugin::{Phase, PluginKind};

use super::{Filter, FilterRequest};
use crate::request::RequestContext;
use crate::request::reply::LocalReply;

pub(crate) struct PluginFilter(pub(super) Phase);

impl PluginFilter {
    async fn run(
        &self,
        ctx: &mut RequestContext<'_>,
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        let (policies, port) = (request.policies, ctx.plugin_port());
        let plugins: Vec<_> = {
            let selected = policies.plugins().select(PluginKind::Http, port);
            selected.filter(|plugin| plugin.phase == self.0).collect()
        };
        if let Some(simulation) = &ctx.downstream.proxy.simulation {
            plugins.iter().for_each(|plugin| {
                simulation.skip(format_args!("the Wasm plugin {}", plugin.name))
            });
            return Ok(());
        }
        match plugins.is_empty() {
            true => Ok(()),
            false => ctx.run_plugins(&plugins, request).await,
        }
    }
}

impl Filter for PluginFilter {
    async fn on_request(
        &self,
        ctx: &mut RequestContext<'_>,
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        match self.0 {
            Phase::Authn | Phase::Authz => self.run(ctx, request).await,
            Phase::Authorized => Ok(()),
        }
    }

    async fn on_authorized(
        &self,
        ctx: &mut RequestContext<'_>,
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        if self.0 == Phase::Authorized {
            self.run(ctx, request).await?;
            #[cfg(feature = "wasm")]
            ctx.filter_request_body(request);
        }
        Ok(())
    }
}

impl RequestContext<'_> {
    /// The port that selects plugins: the client's, or that of a cross-namespace route's backend.
    fn plugin_port(&self) -> u16 {
        match &self.backend_attrs {
            Some(backend) => backend.destination.port(),
            None => self.downstream.destination.port_number(),
        }
    }

    #[cfg(not(feature = "wasm"))]
    async fn run_plugins(
        &self,
        plugins: &[&l7_rules::plugin::PluginRef],
        _request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        let recorder = &self.downstream.proxy.recorder;
        let skipped = crate::plugin::skip_unsupported(recorder, plugins.iter().copied());
        Ok(skipped
            .inspect_err(|failure| recorder.push_recent_failure(self.record.conn(), failure))?)
    }
}
