//! Writes every key once before a load, with many writes under way.

use std::{collections::BTreeSet, time::Duration};

use star_core::{
    Clock, ErrorCode, Key, RequestId, Time,
    session::{ClientIds, Numbers},
};
use tokio::net::TcpStream;

use crate::{
    BenchError,
    connection::Connection,
    dialect::{Answer, Outcome},
    workload::{KEY_PREFIX, Options, Target, key_text},
};

/// For so long a server that was just started may break connections, or refuse, without anything getting done.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(20);

/// A connection to a server that may have been started just now: tried again for a while.
pub(crate) async fn dial(options: &Options, target: &Target) -> Result<(Connection, TcpStream), BenchError> {
    let ends = Clock.now() + PATIENCE;
    loop {
        match Connection::dial(options, target).await {
            Err(BenchError::Connection { .. }) if Clock.now() < ends => tokio::time::sleep(PAUSE).await,
            outcome => return outcome,
        }
    }
}

/// Writes every key once: to the server that leads it where that is known, since others may not take it, else to the first.
pub(crate) async fn fill(options: &Options) -> Result<(), BenchError> {
    let targets = if options.leaders.is_empty() { 1 } else { options.targets.len() };
    for target in 0..targets {
        fill_at(options, target).await?;
    }
    Ok(())
}

/// Writes the keys of one server. What a connection took with it when it broke is written again, under the same request ids.
async fn fill_at(options: &Options, target: usize) -> Result<(), BenchError> {
    let mut filling = Filling {
        target,
        value: vec![b'.'; options.value_bytes],
        ids: ClientIds::random(),
        numbers: Numbers::default(),
        next: 0,
        under_way: BTreeSet::new(),
        moved: Clock.now(),
    };
    let (mut connection, mut stream) = dial(options, &options.targets[target]).await?;
    loop {
        match filling.go_on(options, &mut connection, &mut stream).await {
            Err(BenchError::Connection { .. }) if Clock.now().since(filling.moved) < PATIENCE => {
                tokio::time::sleep(PAUSE).await;
                (connection, stream) = dial(options, &options.targets[target]).await?;
                filling.queue_again(&mut connection, filling.under_way.iter().copied().collect());
            }
            outcome => return outcome,
        }
    }
}

struct Filling {
    /// The place of the server that is written to.
    target: usize,
    value: Vec<u8>,
    ids: ClientIds,
    numbers: Numbers,
    /// The first key that was not sent yet.
    next: u64,
    /// Keys that were sent and are not known to be written.
    under_way: BTreeSet<u64>,
    /// When a key was written last.
    moved: Time,
}

impl Filling {
    async fn go_on(
        &mut self,
        options: &Options,
        connection: &mut Connection,
        stream: &mut TcpStream,
    ) -> Result<(), BenchError> {
        let window = (1024 * 1024 / options.value_bytes.max(1)).clamp(1, 256);
        loop {
            while self.next < options.keys && self.under_way.len() < window {
                let Some((number, behind)) = self.numbers.take(1) else { break };
                self.next += 1;
                if !self.is_for_target(options, number) {
                    self.numbers.finish(number, 1);
                    continue;
                }
                self.under_way.insert(number);
                self.queue(connection, number, behind);
            }
            if self.under_way.is_empty() {
                return Ok(());
            }
            connection.flush(stream).await?;
            let (mut again, mut refusal) = (Vec::new(), None);
            let take = |Answer { id, outcome, .. }| match outcome {
                Outcome::Written(_) if self.under_way.remove(&id) => {
                    self.numbers.finish(id, 1);
                    self.moved = Clock.now();
                }
                // A key that was written in an earlier answer.
                Outcome::Written(_) => {}
                other => {
                    if let Outcome::UnknownClient(refusal) = &other {
                        self.ids.renew(refusal);
                    }
                    again.push(id);
                    refusal = Some(other);
                }
            };
            connection.receive(stream, take).await?;
            if let Some(refusal) = refusal {
                if matches!(&refusal, Outcome::Refused { code, .. } if code == ErrorCode::Forbidden.name()) {
                    let why = format!("the load needs a key that may write under {KEY_PREFIX:?}");
                    return Err(BenchError::Refused { addr: options.targets[self.target].addr.clone(), why });
                }
                if Clock.now().since(self.moved) >= PATIENCE {
                    let why = format!("cannot write the initial keys: {refusal:?}");
                    return Err(BenchError::Options(why));
                }
                tokio::time::sleep(PAUSE).await;
                self.queue_again(connection, again);
            }
        }
    }

    fn is_for_target(&self, options: &Options, number: u64) -> bool {
        let star = |stars: usize| usize::from(Key::new(key_text(number)).star(stars as u16).0);
        options.leaders.is_empty() || options.leaders[star(options.leaders.len())] == self.target
    }

    fn queue_again(&self, connection: &mut Connection, keys: Vec<u64>) {
        for key in keys {
            self.queue(connection, key, self.numbers.behind(key));
        }
    }

    fn queue(&self, connection: &mut Connection, number: u64, behind: u64) {
        let key = Key::new(key_text(number));
        let request_id = RequestId::Counted { client: self.ids.of(&key), number, behind };
        connection.queue_set(number, &key, &self.value, request_id);
    }
}
