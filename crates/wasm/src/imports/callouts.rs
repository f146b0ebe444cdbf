// SPDX-License-Identifier: Apache-2.0
//! HTTP and gRPC callouts.

use std::time::Duration;

use prost::Message as _;
use wasmtime::Linker;

use crate::abi::Status;
use crate::callouts::{Callout, Delivery};
use crate::host::{GrpcCall, Host, HttpCall};
use crate::state::State;

const MAX_NAME_BYTES: usize = 1024;

/// The part of Envoy's `GrpcService` that names a cluster. The C++ SDK passes this in place of the name.
#[derive(prost::Message)]
struct GrpcService {
    #[prost(message, tag = "1")]
    envoy_grpc: Option<EnvoyGrpc>,
}

#[derive(prost::Message)]
struct EnvoyGrpc {
    #[prost(string, tag = "1")]
    cluster_name: String,
}

pub(super) fn define(linker: &mut Linker<State>) -> wasmtime::Result<()> {
    import!(
        linker,
        "proxy_http_call",
        |state,
         memory,
         cluster,
         cluster_length,
         headers,
         headers_length,
         body,
         body_length,
         trailers,
         trailers_length,
         milliseconds,
         id_out| {
            const CALL: &str = "proxy_http_call";
            memory.get(id_out, 4)?;
            let call = HttpCall {
                cluster: name(memory.get(cluster, cluster_length)?)?,
                headers: &state.decode_headers(memory.get(headers, headers_length)?, CALL)?,
                body: memory.get(body, body_length)?,
                trailers: &state.decode_headers(memory.get(trailers, trailers_length)?, CALL)?,
                timeout: timeout(state, milliseconds),
            };
            state.check_buffer_size(call.body.len(), CALL)?;
            let has = |wanted: &str| {
                call.headers
                    .iter()
                    .any(|(name, _)| *name == wanted.as_bytes())
            };
            if !(has(":method") && has(":path") && has(":authority")) {
                state.log.refusal("missing_pseudo_header", CALL);
                return Err(Status::BadArgument);
            }
            let bytes = call.body.len() + headers_length as usize + trailers_length as usize;
            let id = start(state, Callout::Http, bytes, CALL, |host, id| {
                host.http_call(id, call)
            })?;
            memory.set_u32(id_out, id)
        }
    );
    import!(
        linker,
        "proxy_grpc_call",
        |state,
         memory,
         cluster,
         cluster_length,
         service,
         service_length,
         method,
         method_length,
         metadata,
         metadata_length,
         message,
         message_length,
         milliseconds,
         id_out| {
            const CALL: &str = "proxy_grpc_call";
            memory.get(id_out, 4)?;
            let message = memory.get(message, message_length)?;
            state.check_buffer_size(message.len(), CALL)?;
            let call = GrpcCall {
                cluster: &grpc_cluster(memory.get(cluster, cluster_length)?)?,
                service: name(memory.get(service, service_length)?)?,
                method: name(memory.get(method, method_length)?)?,
                metadata: &state.decode_headers(memory.get(metadata, metadata_length)?, CALL)?,
                unary: Some((message, timeout(state, milliseconds))),
            };
            let bytes = message.len() + metadata_length as usize;
            let id = start(state, Callout::GrpcUnary(None), bytes, CALL, |host, id| {
                host.grpc_call(id, call)
            })?;
            memory.set_u32(id_out, id)
        }
    );
    import!(
        linker,
        "proxy_grpc_stream",
        |state,
         memory,
         cluster,
         cluster_length,
         service,
         service_length,
         method,
         method_length,
         metadata,
         metadata_length,
         id_out| {
            const CALL: &str = "proxy_grpc_stream";
            memory.get(id_out, 4)?;
            let call = GrpcCall {
                cluster: &grpc_cluster(memory.get(cluster, cluster_length)?)?,
                service: name(memory.get(service, service_length)?)?,
                method: name(memory.get(method, method_length)?)?,
                metadata: &state.decode_headers(memory.get(metadata, metadata_length)?, CALL)?,
                unary: None,
            };
            let id = start(
                state,
                Callout::GrpcStream,
                metadata_length as usize,
                CALL,
                |host, id| host.grpc_call(id, call),
            )?;
            memory.set_u32(id_out, id)
        }
    );
    import!(
        linker,
        "proxy_grpc_send",
        |state, memory, id, message, length, end| {
            send(state, id, memory.get(message, length)?, end)
        }
    );
    import!(linker, "proxy_grpc_close", |state, _, id| close(state, id));
    import!(linker, "proxy_grpc_cancel", |state, _, id| cancel(
        state, id
    ));
    import!(linker, "proxy_get_status", |state, memory, code_out, pointer, length| => (pointer, length, out) {
        let Delivery::Status(code, message) = &state.callouts.delivery else {
            return memory.set_u32(code_out, 0);
        };
        out.extend_from_slice(message.as_bytes());
        memory.set_u32(code_out, *code)
    });
    Ok(())
}

fn name(bytes: &[u8]) -> Result<&str, Status> {
    if bytes.len() > MAX_NAME_BYTES || !bytes.iter().all(u8::is_ascii_graphic) {
        return Err(Status::BadArgument);
    }
    str::from_utf8(bytes).map_err(|_| Status::BadArgument)
}

fn grpc_cluster(bytes: &[u8]) -> Result<String, Status> {
    let service = GrpcService::decode(&bytes[..bytes.len().min(4 * MAX_NAME_BYTES)]);
    let service = service.ok().and_then(|service| service.envoy_grpc);
    let cluster = service
        .as_ref()
        .map_or(bytes, |grpc| grpc.cluster_name.as_bytes());
    name(cluster)
        .map(str::to_owned)
        .map_err(|_| Status::ParseFailure)
}

fn timeout(state: &State, milliseconds: u32) -> Duration {
    let limit = state.plugin.limits.callout_timeout;
    match milliseconds {
        0 => limit,
        _ => limit.min(Duration::from_millis(milliseconds.into())),
    }
}

fn start(
    state: &mut State,
    callout: Callout,
    bytes: usize,
    call: &'static str,
    begin: impl FnOnce(&mut dyn Host, u32) -> Result<(), Status>,
) -> Result<u32, Status> {
    let mut reserved = state.reservation.sibling();
    let id = state.callouts.next_id(bytes, &state.plugin.limits);
    let Some(id) = id.filter(|_| reserved.grow(bytes).is_ok()) else {
        state.log.refusal("callout_limit", call);
        return Err(Status::InternalFailure);
    };
    begin(&mut *state.host, id)?;
    state.callouts.insert(id, callout, bytes, reserved);
    Ok(id)
}

fn pending(state: &mut State, id: u32) -> Result<&mut Callout, Status> {
    state.callouts.get_mut(id).ok_or(Status::NotFound)
}

fn send(state: &mut State, id: u32, message: &[u8], end: u32) -> Result<(), Status> {
    if !matches!(pending(state, id)?, Callout::GrpcStream) {
        return Err(Status::BadArgument);
    }
    state.check_buffer_size(message.len(), "proxy_grpc_send")?;
    state.host.grpc_send(id, message)?;
    if end != 0 { close(state, id) } else { Ok(()) }
}

fn close(state: &mut State, id: u32) -> Result<(), Status> {
    match pending(state, id)? {
        callout @ Callout::GrpcStream => {
            *callout = Callout::GrpcHalfClosed;
            state.host.grpc_close(id);
            Ok(())
        }
        Callout::GrpcHalfClosed => Ok(()),
        Callout::GrpcUnary(_) | Callout::Http => cancel(state, id),
    }
}

fn cancel(state: &mut State, id: u32) -> Result<(), Status> {
    if matches!(pending(state, id)?, Callout::Http) {
        return Err(Status::BadArgument);
    }
    state.callouts.remove(id);
    state.host.grpc_cancel(id);
    Ok(())
}
