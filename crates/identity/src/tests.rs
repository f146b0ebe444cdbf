// SPDX-License-Identifier: Apache-2.0
//! Unit tests that need certificates from the test CA, which is itself built on the modules under test.

mod certificate;
mod revocation_list;
mod stored_certificate;
