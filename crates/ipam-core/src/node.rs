// SPDX-License-Identifier: Apache-2.0
//! A node's address allocator, for every mode. Time, randomness and storage are inputs.
//!
//! Invariants:
//! - Every change is one [`Record`], which is appended to the [`Journal`] before it takes effect. Restoring replays
//!   the records through the same code, and is the only way to get an [`Allocator`].
//! - An address is free, or has one owner.
//! - New addresses come only from blocks that the node owns and has not offered back to the operator.

mod allocator;
mod blocks;
mod demand;
mod error;
mod free_set;
mod record;
mod state;

pub use allocator::{Allocator, Config, Request};
pub use blocks::{BlockState, Capacity, NodeBlock};
pub use demand::PoolUsage;
pub use error::Error;
pub use record::{Allocation, Attachment, Expiry, Journal, Record};

pub use crate::selection::PoolChoice;
