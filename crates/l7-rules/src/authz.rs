// SPDX-License-Identifier: Apache-2.0
//! Request authentication and authorization: JWT verification, RBAC, and the ext_authz protocol.

pub mod ext_authz;
pub mod jwt;
pub mod rbac;
