// SPDX-License-Identifier: Apache-2.0
//! Pod addresses from AWS network interfaces.
