// SPDX-License-Identifier: Apache-2.0
//! Integration tests of `identity`. One module for each suite.

mod clock;
mod feed;
mod istiod;
mod revocation;
mod rotation;
mod tls;
mod validation;
