// SPDX-License-Identifier: Apache-2.0
//! `redirect test-app`: the application in the pods of the connectivity test. It is in this image, because every node has it.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use admin_api::test_app::{CONTROL_PORT, CallResult, ECHOED_HEADER, PATHS, SERVER_PORT};
use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_client::{Client, Connector, Error};
use ops::admin::{AdminRequest, AdminResponse, Routes, json, text};
use ops::listen::bind;

const CALL_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_BODY_SIZE: usize = 4096;

/// Serves until the process is ended.
pub fn run() -> Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let (_shutdown, drain) = ops::shutdown::channel();
        let control =
            bind((Ipv4Addr::LOCALHOST, CONTROL_PORT).into()).context("the control port")?;
        let server = bind((Ipv6Addr::UNSPECIFIED, SERVER_PORT).into())
            .or_else(|_| bind((Ipv4Addr::UNSPECIFIED, SERVER_PORT).into()))
            .context("the server's port")?;

        let pages = PATHS.into_iter().fold(Routes::new(), |routes, path| {
            routes.get(path, |request| echo(&request))
        });
        let calls = Routes::new().any_async("/call", call);
        tokio::try_join!(
            pages.serve(server, "server", drain.clone()),
            calls.serve(control, "control", drain)
        )?;
        Ok(String::new())
    })
}

fn echo(request: &AdminRequest) -> AdminResponse {
    let value = request.headers.get(ECHOED_HEADER);
    text(
        StatusCode::OK,
        value
            .map(|value| value.as_bytes().to_vec())
            .unwrap_or_default(),
    )
}

async fn call(request: AdminRequest) -> AdminResponse {
    let Ok(request) =
        Request::get(request.query_value("url").unwrap_or_default()).body(Bytes::new())
    else {
        return text(StatusCode::BAD_REQUEST, "usage: /call?url=URL\n");
    };
    let exchange = async {
        let (head, body) = Client::new(Connector::direct(CALL_TIMEOUT))
            .send(request)
            .await?
            .into_parts();
        let body = String::from_utf8_lossy(&body.collect(MAX_BODY_SIZE).await?).into_owned();
        Ok(CallResult::Response {
            status: head.status.as_u16(),
            body,
        })
    };

    // The client's own timeouts are for each step, so this one ends first.
    json(
        &match tokio::time::timeout(CALL_TIMEOUT - Duration::from_millis(500), exchange).await {
            Ok(Ok(response)) => response,
            Ok(Err(error @ Error::Transfer { .. })) => CallResult::Closed(error.to_string()),
            Ok(Err(error)) => CallResult::Failed(error.to_string()),
            Err(_) => CallResult::Failed("timed out".to_owned()),
        },
    )
}
