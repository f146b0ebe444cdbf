// SPDX-License-Identifier: Apache-2.0
//! The listeners. Each accepts connections in its own protocol and hands them to `l7-proxy`.

pub mod hbone;
pub mod linkerd;
