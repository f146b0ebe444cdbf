// SPDX-License-Identifier: Apache-2.0
//! The state machines that decide which process runs a suspended batch. No I/O.
//!
//! ```text
//!  sender:    SendOffer ─► ReadReply ─ accepted ─► SendCommit ─ sent ─► Forget
//!                │            │ └ refused ─► Resume     │
//!                └────────────┴──── failure ────────────┴─► ResumeAndClose
//!
//!  receiver:  ReadOffer ─ usable ─► SendAccept ─► ReadCommit ─► Resume ─► ReadOffer
//!                └ unusable ─► SendRefusal ─► ReadOffer              any failure ─► Close
//! ```
//!
//! Two processes must never run one batch: they would encrypt with the same key and nonces. The TLS keys travel only in
//! the commit, and a packet is either queued or not sent at all. So the sender resumes only if the keys never left it,
//! and the receiver only if it has them. If the process that owns a batch is killed, its connections are reset.

/// What the sender does next with a suspended batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SenderStep {
    SendOffer,
    ReadReply,
    SendCommit,
    /// Drop the keys and close this process's copy of the sockets.
    Forget,
    Resume,
    /// Also close the channel, so that a late reply cannot be taken for that of another batch.
    ResumeAndClose,
}

/// What the receiver does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiverStep {
    ReadOffer,
    SendAccept,
    SendRefusal,
    /// Has no timeout: the sender may have committed already.
    ReadCommit,
    Resume,
    /// Drop the batch, if any, without using its sockets.
    Close,
}

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepResult {
    /// The message was sent, the expected one was read, or the batch was resumed.
    Done,
    /// The offer that was read cannot be used, or the reply that was read says so.
    Refused,
    /// An error, a timeout, a closed channel or an unexpected message. Nothing was sent.
    Failed,
}

impl SenderStep {
    pub(super) fn next(self, result: StepResult) -> Self {
        match (self, result) {
            (Self::Forget | Self::Resume | Self::ResumeAndClose, _) => self,
            (Self::SendOffer, StepResult::Done) => Self::ReadReply,
            (Self::ReadReply, StepResult::Done) => Self::SendCommit,
            (Self::ReadReply, StepResult::Refused) => Self::Resume,
            (Self::SendCommit, StepResult::Done) => Self::Forget,
            _ => Self::ResumeAndClose,
        }
    }
}

impl ReceiverStep {
    pub(super) fn next(self, result: StepResult) -> Self {
        match (self, result) {
            (Self::ReadOffer, StepResult::Done) => Self::SendAccept,
            (Self::ReadOffer, StepResult::Refused) => Self::SendRefusal,
            (Self::SendAccept, StepResult::Done) => Self::ReadCommit,
            (Self::ReadCommit, StepResult::Done) => Self::Resume,
            (Self::SendRefusal | Self::Resume, StepResult::Done) => Self::ReadOffer,
            _ => Self::Close,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const BATCHES: usize = 4;

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Packet {
        Offer(usize),
        Reply(StepResult),
        /// With the keys of this batch.
        Commit(usize),
    }

    /// What the scheduler does next.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Turn {
        Sender,
        Receiver,
        /// The sender's step fails or times out.
        SenderFails,
        /// The receiver refuses an offer, or fails to reply.
        ReceiverRefuses,
        ReceiverFails,
        KillSender,
        KillReceiver,
    }

    /// Two processes and a channel that delivers what was queued before it was closed.
    struct Model {
        /// `None` once the process has closed the channel or was killed.
        sender: Option<SenderStep>,
        receiver: Option<ReceiverStep>,
        to_receiver: VecDeque<Packet>,
        to_sender: VecDeque<Packet>,
        /// The batch that the sender has suspended. Later ones still run in it.
        batch: usize,
        offered: usize,
        keys: Option<usize>,
        /// How often each batch's keys were used after it was suspended.
        resumed: [u32; BATCHES],
    }

    impl Model {
        fn sender_turn(&mut self, fails: bool) {
            let Some(step) = self.sender else { return };
            let can_send = !fails && self.receiver.is_some();
            let result = match step {
                SenderStep::SendOffer | SenderStep::SendCommit if !can_send => StepResult::Failed,
                SenderStep::SendOffer => self.send(Packet::Offer(self.batch)),
                SenderStep::SendCommit => self.send(Packet::Commit(self.batch)),
                SenderStep::ReadReply if fails => StepResult::Failed,
                SenderStep::ReadReply => match self.to_sender.pop_front() {
                    Some(Packet::Reply(result)) => result,
                    None if self.receiver.is_some() => return,
                    _ => StepResult::Failed,
                },
                SenderStep::Forget | SenderStep::Resume | SenderStep::ResumeAndClose => {
                    self.resumed[self.batch] += u32::from(step != SenderStep::Forget);
                    self.batch += 1;
                    let goes_on = step != SenderStep::ResumeAndClose && self.batch < BATCHES;
                    self.sender = goes_on.then_some(SenderStep::SendOffer);
                    return;
                }
            };
            self.sender = Some(step.next(result));
        }

        fn send(&mut self, packet: Packet) -> StepResult {
            self.to_receiver.push_back(packet);
            StepResult::Done
        }

        fn receiver_turn(&mut self, turn: Turn) {
            let Some(step) = self.receiver else { return };
            let result = match step {
                ReceiverStep::ReadOffer | ReceiverStep::ReadCommit => {
                    match (self.to_receiver.pop_front(), step) {
                        (None, _) if self.sender.is_some() => return,
                        (Some(Packet::Offer(batch)), ReceiverStep::ReadOffer) => {
                            self.offered = batch;
                            match turn {
                                Turn::ReceiverRefuses => StepResult::Refused,
                                Turn::ReceiverFails => StepResult::Failed,
                                _ => StepResult::Done,
                            }
                        }
                        (Some(Packet::Commit(batch)), ReceiverStep::ReadCommit) => {
                            self.keys = Some(batch);
                            StepResult::Done
                        }
                        _ => StepResult::Failed,
                    }
                }
                ReceiverStep::SendAccept | ReceiverStep::SendRefusal
                    if turn == Turn::ReceiverFails || self.sender.is_none() =>
                {
                    StepResult::Failed
                }
                ReceiverStep::SendAccept => self.reply(StepResult::Done),
                ReceiverStep::SendRefusal => self.reply(StepResult::Refused),
                ReceiverStep::Resume => {
                    assert_eq!(
                        self.keys.take(),
                        Some(self.offered),
                        "keys of another batch"
                    );
                    self.resumed[self.offered] += 1;
                    StepResult::Done
                }
                ReceiverStep::Close => return self.receiver = None,
            };
            self.receiver = Some(step.next(result));
        }

        fn reply(&mut self, result: StepResult) -> StepResult {
            self.to_sender.push_back(Packet::Reply(result));
            StepResult::Done
        }
    }

    /// Runs the schedule, and then both processes until they are done.
    fn run(schedule: &[Turn]) -> Model {
        let mut model = Model {
            sender: Some(SenderStep::SendOffer),
            receiver: Some(ReceiverStep::ReadOffer),
            to_receiver: VecDeque::new(),
            to_sender: VecDeque::new(),
            batch: 0,
            offered: 0,
            keys: None,
            resumed: [0; BATCHES],
        };
        let rest = [Turn::Sender, Turn::Receiver].repeat(10 * BATCHES);
        for &turn in schedule.iter().chain(&rest) {
            match turn {
                Turn::Sender | Turn::SenderFails => model.sender_turn(turn == Turn::SenderFails),
                Turn::KillSender => model.sender = None,
                Turn::KillReceiver => model.receiver = None,
                _ => model.receiver_turn(turn),
            }
        }
        assert_eq!((model.sender, model.receiver), (None, None), "a deadlock");
        model
    }

    fn any_turn() -> impl Strategy<Value = Turn> {
        prop_oneof![
            30 => Just(Turn::Sender),
            30 => Just(Turn::Receiver),
            6 => Just(Turn::ReceiverRefuses),
            1 => Just(Turn::SenderFails),
            1 => Just(Turn::ReceiverFails),
        ]
    }

    #[test]
    fn without_a_fault_every_batch_moves() {
        assert_eq!(run(&[]).resumed, [1; BATCHES]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 512, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_suspended_batch_is_resumed_exactly_once(
            schedule in prop::collection::vec(any_turn(), 0..80),
        ) {
            let model = run(&schedule);
            let expected: Vec<_> = (0..BATCHES).map(|batch| u32::from(batch < model.batch)).collect();
            prop_assert_eq!(model.resumed.to_vec(), expected);
        }

        #[test]
        fn no_batch_is_resumed_twice_whenever_either_process_is_killed(
            schedule in prop::collection::vec(any_turn(), 0..80),
        ) {
            for kill in [Turn::KillSender, Turn::KillReceiver] {
                for at in 0..=schedule.len() {
                    let mut schedule = schedule.clone();
                    schedule.insert(at, kill);
                    let model = run(&schedule);
                    prop_assert!(model.resumed.iter().all(|count| *count <= 1));
                    // Only a batch that the killed process owned is lost.
                    let lost = model.resumed[..model.batch].iter().filter(|count| **count == 0);
                    prop_assert!(lost.count() <= usize::from(kill == Turn::KillReceiver));
                }
            }
        }
    }
}
