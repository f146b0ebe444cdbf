// SPDX-License-Identifier: Apache-2.0
//! Who may call what: a policy holds on every path to its pods, and for every connection.

mod detours;
mod model;
mod older_connections;
mod random_meshes;
mod site;

use e2e::handle::{Lab, SharedLab};

static SHARED: SharedLab = SharedLab::new("access", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    SHARED.lab()
}
