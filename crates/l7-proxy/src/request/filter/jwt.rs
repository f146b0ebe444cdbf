// SPDX-License-Identifier: Apache-2.0
//! JWT authentication: verifies the request's tokens, and updates its token and claim headers for the endpoint.

use super::{Filter, FilterRequest};
use crate::request::reply::LocalReply;
use crate::request::{RequestContext, now};

pub(crate) struct JwtFilter;

impl Filter for JwtFilter {
    async fn on_request(
        &self,
        ctx: &mut RequestContext<'_>,
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        let (policies, uri) = (request.policies, &*request.uri);
        if !policies.has_jwt_rules() {
            return Ok(());
        }
        let outdated = &ctx.downstream.proxy.state.outdated_keys;
        let result = policies.authenticate(request.head, now().0.into(), outdated);
        request.jwt = result.map_err(|error| {
            let recorder = &ctx.downstream.proxy.recorder;
            recorder.count_jwt_error(error);
            let realm = format!(
                "{}://{}{}",
                ctx.downstream.scheme(),
                uri.authority,
                uri.path
            );
            LocalReply::unauthorized(error, &realm)
        })?;
        if let Some(progress) = &mut ctx.record.progress {
            progress.claims = request.jwt.as_ref().map(|jwt| jwt.claims.clone().into());
            ctx.record.record_edited_request(&request.head.headers);
        }
        request.body.forbid_trailers(policies.claim_headers());
        Ok(())
    }
}
