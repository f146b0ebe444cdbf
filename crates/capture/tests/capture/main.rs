// SPDX-License-Identifier: Apache-2.0
//! Integration tests of `capture`. One module for each suite.

mod netns;
mod seqpacket;
