// SPDX-License-Identifier: Apache-2.0
//! A Wasm guest that calls the host with arbitrary memory, pointers and lengths.
//!
//! The first part is the guest's memory, from address 256. Each further part is a call: its kind selects the function, and
//! its bytes are big-endian `i16`s: the pointer that the guest's allocator returns, then the arguments.

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ops::metrics::Metrics;
use wasm::{
    GrpcCall, Host, HttpCall, Limits, LocalResponse, MapType, Module, Pair, PluginConfig,
    QueueWaker, Runtime, Status, StreamType, Vm,
};

use crate::input::parts;

/// Each function with its parameters: `i` is an `i32`, and `I` an `i64`.
const FUNCTIONS: &str = "proxy_set_header_map_pairs:iii proxy_get_header_map_pairs:iii
    proxy_get_header_map_value:iiiii proxy_add_header_map_value:iiiii proxy_replace_header_map_value:iiiii
    proxy_remove_header_map_value:iii proxy_get_header_map_size:ii proxy_get_buffer_bytes:iiiii
    proxy_set_buffer_bytes:iiiii proxy_get_buffer_status:iii proxy_send_local_response:iiiiiiii
    proxy_get_property:iiii proxy_set_property:iiii proxy_http_call:iiiiiiiiii proxy_grpc_call:iiiiiiiiiiii
    proxy_grpc_stream:iiiiiiiii proxy_grpc_send:iiii proxy_grpc_close:i proxy_grpc_cancel:i proxy_get_status:iii
    proxy_set_shared_data:iiiii proxy_get_shared_data:iiiii proxy_register_shared_queue:iii
    proxy_resolve_shared_queue:iiiii proxy_enqueue_shared_queue:iii proxy_dequeue_shared_queue:iii
    proxy_define_metric:iiii proxy_increment_metric:iI proxy_record_metric:iI proxy_get_metric:ii proxy_log:iii
    proxy_get_log_level:i proxy_get_current_time_nanoseconds:i proxy_set_effective_context:i
    fd_write:iiii fd_fdstat_get:ii environ_get:ii environ_sizes_get:ii args_sizes_get:ii clock_time_get:iIi
    clock_res_get:ii poll_oneoff:iiii random_get:ii";

const HEADER_COUNT: usize = 8;
const HEADER_BYTES: usize = 256;
const BUFFER_BYTES: usize = 512;
/// A call's record: the allocator's pointer and twelve arguments.
const CALL_WORDS: usize = 13;

/// The callback for upstream data copies that buffer to the address in its `size`. The one for downstream data copies a
/// call's record to 16, and calls the function with the index in its `size`.
fn guest() -> String {
    let (mut imports, mut calls) = (String::new(), String::new());
    for (index, entry) in FUNCTIONS.split_whitespace().enumerate() {
        let (name, parameters) = entry.split_once(':').expect("a name and parameters");
        let module = if name.starts_with("proxy_") {
            "env"
        } else {
            "wasi_snapshot_preview1"
        };
        let (mut types, mut arguments) = (String::new(), String::new());
        for (position, letter) in parameters.chars().enumerate() {
            let (kind, load) = if letter == 'I' {
                ("i64", "load32_s")
            } else {
                ("i32", "load")
            };
            let _ = write!(types, " {kind}");
            let _ = write!(
                arguments,
                " ({kind}.{load} (i32.const {}))",
                20 + 4 * position
            );
        }
        let _ = write!(
            imports,
            r#"(import "{module}" "{name}" (func ${name} (param{types}) (result i32)))"#
        );
        let _ = write!(
            calls,
            "(if (i32.eq (local.get 1) (i32.const {index})) (then (drop (call ${name}{arguments}))))"
        );
    }
    format!(
        r#"(module {imports}
            (memory (export "memory") 1)
            (global $allocation (mut i32) (i32.const 0))
            (func (export "proxy_abi_version_0_2_1"))
            (func (export "malloc") (param i32) (result i32) (global.get $allocation))
            (func $load (param $buffer i32) (param $address i32)
                (global.set $allocation (local.get $address))
                (drop (call $proxy_get_buffer_bytes (local.get $buffer) (i32.const 0) (i32.const -1) (i32.const 0) (i32.const 4))))
            (func (export "proxy_on_upstream_data") (param i32 i32 i32) (result i32)
                (call $load (i32.const 3) (local.get 1))
                (i32.const 0))
            (func (export "proxy_on_downstream_data") (param i32 i32 i32) (result i32)
                (call $load (i32.const 3) (i32.const 16))
                (global.set $allocation (i32.load (i32.const 16)))
                {calls}
                (i32.const 0)))"#
    )
}

static GUEST: LazyLock<(Runtime, Module)> = LazyLock::new(|| {
    let limits = Limits {
        header_count: HEADER_COUNT,
        header_bytes: HEADER_BYTES,
        buffer_bytes: BUFFER_BYTES / 2,
        callouts: 2,
        shared_data_bytes: 512,
        queues: 2,
        queue_bytes: 512,
        metrics: 2,
        log_line_bytes: 16,
        callback_time: Duration::from_secs(10),
        ..Limits::default()
    };
    let runtime = Runtime::new(limits, &Metrics::default()).expect("a runtime");
    let module = runtime.compile(&wat::parse_str(guest()).expect("valid WAT"));
    let module = module.expect("a valid module");
    // While one VM lives, the runtime does not start a new epoch thread for each input.
    let idle = runtime.plugin(module.clone(), PluginConfig::default());
    std::mem::forget(Vm::start(&idle, Checker::default()));
    (runtime, module)
});

pub(crate) fn run(data: &[u8]) {
    let (runtime, module) = &*GUEST;
    let config = PluginConfig {
        name: "fuzz".to_owned(),
        tenant: "fuzz".to_owned(),
        environment: vec![("NAME".to_owned(), "value".to_owned())],
        ..PluginConfig::default()
    };
    let plugin = runtime.plugin(module.clone(), config);
    let mut vm = Vm::start(&plugin, Checker::default()).expect("the guest starts");
    let mut parts = parts(data);
    vm.host_mut().input = parts.next().unwrap_or_default().1.to_vec();
    vm.on_data(2, StreamType::Upstream, 256, false)
        .expect("no trap");
    for (function, arguments) in parts {
        let words = arguments
            .as_chunks()
            .0
            .iter()
            .map(|bytes| i32::from(i16::from_be_bytes(*bytes)));
        let words = words.chain(std::iter::repeat(0)).take(CALL_WORDS);
        vm.host_mut().input = words.flat_map(i32::to_le_bytes).collect();
        let result = vm.on_data(2, StreamType::Downstream, function.into(), false);
        result.expect("no argument makes the host trap");
        let Checker { headers, body, .. } = vm.host();
        let pairs: Vec<Pair<'_>> = headers
            .iter()
            .map(|(name, value)| (&name[..], &value[..]))
            .collect();
        check(&pairs);
        assert!(body.len() <= BUFFER_BYTES);
    }
}

/// Whatever reaches the proxy is within the limits, and valid for its HTTP library.
fn check(pairs: &[Pair<'_>]) {
    assert!(pairs.len() <= HEADER_COUNT);
    let sizes = pairs.iter().map(|(name, value)| name.len() + value.len());
    assert!(sizes.sum::<usize>() <= HEADER_BYTES);
    for (name, value) in pairs {
        http::HeaderName::from_bytes(name.strip_prefix(b":").unwrap_or(name))
            .expect("a valid name");
        http::HeaderValue::from_bytes(value).expect("a valid value");
    }
}

/// A proxy with one map and one body.
#[derive(Default)]
struct Checker {
    input: Vec<u8>,
    headers: Vec<(Vec<u8>, Vec<u8>)>,
    body: Vec<u8>,
}

impl Host for Checker {
    fn has_context(&self, context: u32) -> bool {
        context == 2
    }

    fn headers(
        &mut self,
        _: u32,
        _: MapType,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), Status> {
        self.headers
            .iter()
            .for_each(|(name, value)| visit(name, value));
        Ok(())
    }

    fn header(
        &mut self,
        _: u32,
        _: MapType,
        name: &[u8],
        value: &mut Vec<u8>,
    ) -> Result<(), Status> {
        let found = self.headers.iter().find(|pair| pair.0 == name);
        value.extend(&found.ok_or(Status::NotFound)?.1);
        Ok(())
    }

    fn set_headers(
        &mut self,
        context: u32,
        map: MapType,
        pairs: &[Pair<'_>],
    ) -> Result<(), Status> {
        self.headers.clear();
        pairs
            .iter()
            .try_for_each(|pair| self.add_header(context, map, *pair))
    }

    fn add_header(&mut self, _: u32, _: MapType, pair: Pair<'_>) -> Result<(), Status> {
        self.headers.push((pair.0.into(), pair.1.into()));
        Ok(())
    }

    fn replace_header(&mut self, context: u32, map: MapType, pair: Pair<'_>) -> Result<(), Status> {
        self.remove_header(context, map, pair.0)?;
        self.add_header(context, map, pair)
    }

    fn remove_header(&mut self, _: u32, _: MapType, name: &[u8]) -> Result<(), Status> {
        self.headers
            .retain(|pair| !pair.0.eq_ignore_ascii_case(name));
        Ok(())
    }

    fn buffer(&mut self, _: u32, stream: StreamType) -> Result<&[u8], Status> {
        Ok(if stream == StreamType::Upstream {
            &self.input
        } else {
            &self.body
        })
    }

    fn set_buffer(
        &mut self,
        _: u32,
        stream: StreamType,
        range: Range<usize>,
        data: &[u8],
    ) -> Result<(), Status> {
        if stream != StreamType::Upstream {
            self.body.splice(range, data.iter().copied());
        }
        Ok(())
    }

    fn continue_stream(&mut self, _: u32, _: StreamType) -> Result<(), Status> {
        Ok(())
    }

    fn close_stream(&mut self, _: u32, _: StreamType) -> Result<(), Status> {
        Ok(())
    }

    fn send_local_response(&mut self, _: u32, response: LocalResponse<'_>) -> Result<(), Status> {
        check(response.headers);
        assert!((200..600).contains(&response.status) && response.body.len() <= BUFFER_BYTES);
        assert!(response.details.bytes().all(|byte| byte.is_ascii_graphic()));
        Ok(())
    }

    fn property(&mut self, context: u32, path: &[&str], value: &mut Vec<u8>) -> Result<(), Status> {
        value.extend(path.concat().bytes());
        self.set_property(context, path, &[])
    }

    fn set_property(&mut self, _: u32, path: &[&str], value: &[u8]) -> Result<(), Status> {
        assert!(!path.concat().contains('\0') && value.len() <= BUFFER_BYTES);
        Ok(())
    }

    fn foreign_function(&mut self, _: u32, call: wasm::ForeignCall<'_>) -> Result<(), Status> {
        if call.name != b"echo" {
            return Err(Status::NotFound);
        }
        call.result.extend_from_slice(call.arguments);
        Ok(())
    }

    fn http_call(&mut self, id: u32, call: HttpCall<'_>) -> Result<(), Status> {
        check(call.headers);
        check(call.trailers);
        self.grpc_send(id, call.body)
    }

    fn grpc_call(&mut self, id: u32, call: GrpcCall<'_>) -> Result<(), Status> {
        check(call.metadata);
        self.grpc_send(id, call.unary.unwrap_or_default().0)
    }

    fn grpc_send(&mut self, _: u32, message: &[u8]) -> Result<(), Status> {
        assert!(message.len() <= BUFFER_BYTES);
        Ok(())
    }

    fn grpc_close(&mut self, _: u32) {}

    fn grpc_cancel(&mut self, _: u32) {}

    fn set_tick_period(&mut self, _: Option<Duration>) {}

    fn queue_waker(&self) -> QueueWaker {
        Arc::new(|| {})
    }
}
