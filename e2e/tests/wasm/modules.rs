// SPDX-License-Identifier: Apache-2.0
//! The tests' Wasm modules.

use std::process::{Command, Stdio};

use aws_lc_rs::digest::{SHA256, digest};

/// Builds a module of `e2e/wasm`, unless it is cached, and returns its path.
pub(crate) fn build(name: &str) -> String {
    if name.ends_with(".wat") {
        // Next to the other modules, where the lab's containers can read it.
        let module = wat::parse_file(format!("wasm/{name}")).unwrap();
        let path = std::path::Path::new(&build("plugin"))
            .with_file_name(format!("{}.wasm", &sha256(&module)[..16]));
        if std::fs::read(&path).ok().as_ref() != Some(&module) {
            std::fs::write(&path, module).unwrap();
        }
        return path.display().to_string();
    }

    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/wasm/build"));
    let output = command.arg(name).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "cannot build the module {name}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// A module that adds `x-plugins: NAME` to each response. It compiles at once, and each name gives another digest.
pub(crate) fn minimal(name: &str) -> Vec<u8> {
    let length = name.len();
    let text = format!(
        r#"(module
  (import "env" "proxy_add_header_map_value" (func $add (param i32 i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 16) "x-plugins{name}")
  (func (export "proxy_abi_version_0_2_1"))
  (func (export "proxy_on_memory_allocate") (param i32) (result i32) (i32.const 1024))
  (func (export "proxy_on_context_create") (param i32 i32))
  (func (export "proxy_on_response_headers") (param i32 i32 i32) (result i32)
    (drop (call $add (i32.const 2) (i32.const 16) (i32.const 9) (i32.const 25) (i32.const {length})))
    (i32.const 0)))"#
    );
    wat::parse_str(text).unwrap()
}

pub(crate) fn sha256(data: &[u8]) -> String {
    let hash = digest(&SHA256, data);
    hash.as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
