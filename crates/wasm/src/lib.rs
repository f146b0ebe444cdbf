// SPDX-License-Identifier: Apache-2.0
//! A proxy-wasm host.
