//! What a server does for those who ask about its own store, beside its protocol and without the protocol's knowledge.

use super::{State, supervisor::assert_invariants};
use crate::{
    admission::refuse_range,
    error::ErrorCode,
    message::{Local, Operation, Request, ResponseBody},
    protocol::{Effects, Input, Protocol, Token},
    time::Time,
};

/// What comes of a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalOutcome {
    /// The answer.
    Answer(ResponseBody),
    /// It is a request to the protocol, which answers it.
    Request(Request),
    /// The answer comes at the end of a turn.
    Later,
}

/// Answers questions about the store of a server whose protocol is a `P`. On the server's thread, like the protocol.
pub trait LocalService<P> {
    /// Takes a question. `token` names it where the answer comes later.
    fn ask(&mut self, now: Time, protocol: &mut P, token: Token, question: Local) -> LocalOutcome;

    /// The end of a turn, of which there is one with every tick at least: answers what waited, through `answer`.
    fn end_turn(&mut self, now: Time, protocol: &mut P, answer: &mut dyn FnMut(Token, &ResponseBody));

    /// Returns whether this service needs no turn before `until`, so that an idle server may skip ticks.
    fn is_idle_until(&self, _until: Time, _protocol: &P) -> bool {
        false
    }
}

impl<P: Protocol> State<P> {
    /// Hands a question about the server's own store to whom it concerns.
    pub(crate) fn ask_local(&mut self, now: Time, token: Token, question: Local) {
        let Self { protocol, local, io, .. } = self;
        io.record_start(token, Operation::of_local(&question), now);
        let answer = match &question {
            Local::Metrics { history_since_s } => {
                let metrics = io.recorder.metrics(&io.offloaded, io.open_connections(), *history_since_s);
                serde_json::to_string(&metrics).ok().map(ResponseBody::Status)
            }
            Local::Watch(watch) => refuse_range("prefix", &watch.prefix),
            _ => None,
        };
        let outcome = match local {
            _ if let Some(answer) = answer => LocalOutcome::Answer(answer),
            Some(local) => local.ask(now, protocol, token, question),
            None => {
                let text = "this server has no shared-memory store";
                LocalOutcome::Answer(ResponseBody::error(ErrorCode::Disabled, text))
            }
        };
        match outcome {
            LocalOutcome::Answer(body) => Effects::<P::Message>::reply(io, token, &body, &[]),
            LocalOutcome::Request(request) => protocol.step(now, Input::Request { token, request }, io),
            LocalOutcome::Later => {}
        }
        assert_invariants(protocol);
    }
}
