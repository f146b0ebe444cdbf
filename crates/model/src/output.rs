// SPDX-License-Identifier: Apache-2.0
//! What the control plane produces from its inputs: xDS resources, and the objects that deploy waypoints.

pub mod deployment;
pub mod xds;
