// SPDX-License-Identifier: Apache-2.0
//! What the control plane sends to proxies.

pub mod xds;
