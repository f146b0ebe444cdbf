// SPDX-License-Identifier: Apache-2.0
//! Builds guests from scripts of host calls.
//!
//! A step is `FUNCTION ARGUMENT... => OUTCOME`, or WAT if it starts with `(`. A function without the prefix `wasi.` gets
//! the prefix `proxy_`. Each callback reports its parameters, and each call its outcome, to the test's `Proxy`.
//!
//! | argument | passes |
//! |---|---|
//! | `7`, `7L` | an `i32`, an `i64` |
//! | `'text'`, `{a=b,c=d}` | the pointer and length of the text or the encoded map |
//! | `bytes`, `number` | where the host stores returned bytes, or a number |

use std::fmt::Write as _;

use ops::metrics::Metrics;
use wasm::{Limits, LoadError, MapType, Plugin, PluginConfig, Runtime, Vm};

use crate::proxy::{Proxy, STREAM};

pub(crate) type Script<'a> = &'a [&'a str];

/// Callbacks by name without `proxy_on_`, each with its script.
pub(crate) type Callbacks<'a> = &'a [(&'a str, Script<'a>)];

/// The count of a callback's parameters, and its result unless the script returns another.
fn signature(callback: &str) -> (usize, Option<u32>) {
    match callback {
        "tick" | "log" | "delete" => (1, None),
        "done" => (1, Some(1)),
        "new_connection" => (1, Some(0)),
        "vm_start" | "configure" => (2, Some(1)),
        "http_call_response" => (5, None),
        name if name.starts_with("grpc_") => (3, None),
        name if name.ends_with("_trailers") => (2, Some(0)),
        name if name.starts_with("re") || name.ends_with("_data") => (3, Some(0)),
        _ => (2, None),
    }
}

pub(crate) fn encode_map(text: &str) -> Vec<u8> {
    let pairs = text
        .split_terminator(',')
        .map(|pair| pair.split_once('=').unwrap());
    let texts: Vec<_> = pairs.flat_map(<[&str; 2]>::from).collect();
    let lengths = [texts.len() / 2]
        .into_iter()
        .chain(texts.iter().map(|text| text.len()));
    let lengths = lengths.flat_map(|length| (length as u32).to_le_bytes());
    lengths
        .chain(texts.iter().flat_map(|text| text.bytes().chain([0])))
        .collect()
}

/// Memory holds a call's outcome from 0, a callback's parameters from 32, constants from 1024, and returned bytes from
/// 32768.
#[derive(Default)]
struct Builder {
    imports: String,
    constants: Vec<u8>,
}

impl Builder {
    fn constant(&mut self, bytes: &[u8]) -> String {
        let pointer = 1024 + self.constants.len();
        self.constants.extend(bytes);
        format!("(i32.const {pointer}) (i32.const {})", bytes.len())
    }

    fn report(&mut self, path: &str, value: &str) -> String {
        format!(
            "(drop (call $report {} {value}))",
            self.constant(path.as_bytes())
        )
    }

    fn step(&mut self, step: &str) -> String {
        if step.starts_with('(') {
            return step.to_owned();
        }
        let mut words = step.split(" => ").next().unwrap().split(' ');
        let function = words.next().unwrap();
        let arguments = words.map(|word| match word.as_bytes() {
            [b'\'', text @ .., b'\''] => self.constant(text),
            [b'{', .., b'}'] => self.constant(&encode_map(&word[1..word.len() - 1])),
            b"bytes" => "(i32.const 0) (i32.const 4)".to_owned(),
            b"number" => "(i32.const 8)".to_owned(),
            [.., b'L'] => format!("(i64.const {})", word.trim_end_matches('L')),
            _ => format!("(i32.const {word})"),
        });
        let arguments = arguments.collect::<Vec<_>>().join(" ");
        let types: Vec<_> = arguments
            .split('(')
            .filter_map(|word| word.get(..3))
            .collect();
        let import = match function.strip_prefix("wasi.") {
            Some(name) => format!(r#""wasi_snapshot_preview1" "{name}""#),
            None => format!(r#""env" "proxy_{function}""#),
        };
        let (id, types) = (self.imports.len(), types.join(" "));
        writeln!(
            self.imports,
            "(import {import} (func $f{id} (param {types}) (result i32)))"
        )
        .unwrap();
        let status = self.report("status", "(i32.const 8) (i32.const 12)");
        let bytes = self.report("bytes", "(i32.load (i32.const 0)) (i32.load (i32.const 4))");
        format!(
            "(memory.fill (i32.const 0) (i32.const 0) (i32.const 16))
             (i32.store (i32.const 16) (call $f{id} {arguments})) {status} {bytes}"
        )
    }

    fn callback(&mut self, name: &str, script: Script<'_>) -> String {
        let (count, result) = signature(name);
        let parameters = "(param i32)".repeat(count);
        let result_type = result.map_or("", |_| "(result i32)");
        let mut text = format!(r#"(func (export "proxy_on_{name}") {parameters} {result_type}"#);
        for index in 0..count {
            write!(
                text,
                "(i32.store (i32.const {}) (local.get {index}))",
                32 + 4 * index
            )
            .unwrap();
        }
        let parameters = format!("(i32.const 32) (i32.const {})", 4 * count);
        text += &self.report(&format!("callback\0{name}"), &parameters);
        text.extend(script.iter().map(|step| self.step(step)));
        text.extend(result.map(|result| format!("(i32.const {result})")));
        text + ")"
    }
}

pub(crate) fn module(callbacks: Callbacks<'_>) -> String {
    let mut builder = Builder::default();
    let functions = callbacks
        .iter()
        .map(|(name, script)| builder.callback(name, script));
    let functions: String = functions.collect();
    let constants = builder.constants.iter().map(|byte| format!("\\{byte:02x}"));
    format!(
        r#"(module
            (import "env" "proxy_set_property" (func $report (param i32 i32 i32 i32) (result i32)))
            (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
            {}
            (memory (export "memory") 1)
            (table 1 funcref)
            (data (i32.const 1024) "{}")
            (global $allocation (mut i32) (i32.const 32768))
            (func (export "proxy_abi_version_0_2_1"))
            (func (export "proxy_on_memory_allocate") (param i32) (result i32) (global.get $allocation))
            (func $recurse (call $recurse))
            {functions})"#,
        builder.imports,
        constants.collect::<String>(),
    )
}

/// A runtime with its metrics.
pub(crate) struct Fixture {
    pub(crate) runtime: Runtime,
    pub(crate) metrics: Metrics,
    pub(crate) config: PluginConfig,
}

impl Default for Fixture {
    fn default() -> Self {
        Self::with_limits(|_| {})
    }
}

impl Fixture {
    pub(crate) fn with_limits(change: impl FnOnce(&mut Limits)) -> Self {
        crate::log::install();
        let (mut limits, metrics) = (Limits::default(), Metrics::default());
        limits.callback_time = limits.start_time;
        change(&mut limits);
        Self {
            runtime: Runtime::new(limits, &metrics).unwrap(),
            metrics,
            config: PluginConfig {
                name: "shop.filter".to_owned(),
                tenant: "shop".to_owned(),
                root_id: "root".to_owned(),
                configuration: "settings".into(),
                environment: vec![("A".into(), "1".into()), ("BC".into(), String::new())],
            },
        }
    }

    pub(crate) fn plugin(&self, wat: &str) -> Result<Plugin, LoadError> {
        let module = self.runtime.compile(&wat::parse_str(wat).unwrap())?;
        Ok(self.runtime.plugin(module, self.config.clone()))
    }

    pub(crate) fn load(&self, wat: &str) -> Result<Vm<Proxy>, LoadError> {
        Vm::start(&self.plugin(wat)?, Proxy::default())
    }

    pub(crate) fn start(&self, callbacks: Callbacks<'_>) -> Vm<Proxy> {
        self.load(&module(callbacks)).unwrap()
    }

    /// Starts a guest with these callbacks, runs `script` on the request headers, and checks its outcomes.
    #[track_caller]
    pub(crate) fn run_with(&self, script: Script<'_>, callbacks: Callbacks<'_>) -> Vm<Proxy> {
        let mut vm = self.start(&[&[("request_headers", script)], callbacks].concat());
        vm.on_headers(STREAM, MapType::RequestHeaders, 0, true)
            .unwrap();
        assert_outcomes(&mut vm, script);
        vm.host_mut().events.remove(0);
        vm
    }

    #[track_caller]
    pub(crate) fn run(&self, script: Script<'_>) -> Vm<Proxy> {
        self.run_with(script, &[])
    }

    pub(crate) fn refusals(&self, reason: &str) -> u64 {
        let counters = self.metrics.counters("culvert_wasm_refused_calls_total");
        let labels = format!(r#"plugin="shop.filter",reason="{reason}""#);
        counters.get(&labels).copied().unwrap_or_default()
    }
}

/// Requires that the calls since the last check were those of the script, with their outcomes.
#[track_caller]
pub(crate) fn assert_outcomes(vm: &mut Vm<Proxy>, script: Script<'_>) {
    let results = std::mem::take(&mut vm.host_mut().results);
    let steps: Vec<_> = script
        .iter()
        .filter_map(|step| step.split_once(" => "))
        .collect();
    for ((call, expected), result) in steps.iter().zip(&results) {
        assert_eq!(result, expected, "{call:?}");
    }
    assert_eq!(results.len(), steps.len());
}

pub(crate) fn events(vm: &mut Vm<Proxy>) -> Vec<String> {
    std::mem::take(&mut vm.host_mut().events)
}
