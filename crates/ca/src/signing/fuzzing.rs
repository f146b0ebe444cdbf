// SPDX-License-Identifier: Apache-2.0
//! Fuzzing entry point for CSRs. Only the fuzz targets call this.

use super::csr;

/// Parses a CSR. True if its key would be accepted.
pub fn request(pem: &str) -> bool {
    csr::public_key(pem).is_ok()
}
