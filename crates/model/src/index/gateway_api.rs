// SPDX-License-Identifier: Apache-2.0
//! Applies and derives the Gateway API kinds, one module per kind.

mod backend_tls;
mod gateway;
