// SPDX-License-Identifier: Apache-2.0
//! Leader election, and the loops that write to the API server or poll objects that are not watched.

pub(crate) mod gateways;
pub(crate) mod istiod_detector;
pub(crate) mod jwks;
pub(crate) mod leader;
pub(crate) mod plugin_sync;
pub(crate) mod references;
pub(crate) mod root_configmaps;
pub(crate) mod status;
