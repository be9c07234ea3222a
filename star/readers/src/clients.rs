//! The clients of a reader thread.

use std::net::TcpStream;

use bytes::{Buf, BytesMut};
use star_core::server::{Moving, Pass};

use crate::{
    Back,
    answer::{AHEAD, Answers, Progress},
    sockets::{Event, KEPT_BYTES_MAX, Sockets},
};

/// All clients of a thread, each at its socket's place.
pub(crate) struct Clients {
    answers: Answers,
    back: Back,
    places: Vec<Option<Client>>,
    free: Vec<usize>,
    /// Those with new input, or that leave.
    due: Vec<usize>,
}

struct Client {
    /// What has come in and is not handled. After [`Clients::serve`] that is the beginning of a frame, unless the client leaves.
    input: BytesMut,
    /// Answers that were not handed to the system yet.
    output: Vec<u8>,
    pass: Pass,
    /// Whether the server's thread is to go on with it.
    leaves: bool,
    /// Whether it is in [`Clients::due`].
    is_due: bool,
    /// Whether the beginning of a frame was there at the last look, and nothing has come since.
    is_stuck: bool,
}

impl Client {
    /// Answers its whole requests, up to the first one that needs the server's thread.
    fn answer(&mut self, answers: &mut Answers) {
        self.leaves |= self.pass.is_recalled();
        if self.leaves {
            return;
        }
        let Progress { used, answered, wants_more } = answers.answer(&self.input, &mut self.output);
        if used > KEPT_BYTES_MAX {
            self.input = BytesMut::from(&self.input[used..]);
        } else if used == self.input.len() {
            self.input.clear();
        } else {
            self.input.advance(used);
        }
        self.pass.note_reads(answered);
        self.leaves = wants_more;
    }
}

impl Clients {
    pub(crate) fn new(answers: Answers, back: Back) -> Self {
        Self { answers, back, places: Vec::new(), free: Vec::new(), due: Vec::new() }
    }

    /// A client comes from the server's thread.
    pub(crate) fn adopt(&mut self, sockets: &mut impl Sockets, connection: Moving) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.places.push(None);
            self.places.len() - 1
        });
        let Moving { stream, input, output, pass } = connection;
        if let Err(stream) = sockets.add(place, stream) {
            self.free.push(place);
            return (self.back)(Moving { stream, input, output, pass });
        }
        let (leaves, is_due, is_stuck) = (false, false, false);
        self.places[place] = Some(Client { input: BytesMut::new(), output, pass, leaves, is_due, is_stuck });
        self.came(place, &input);
    }

    pub(crate) fn on(&mut self, event: Event<'_>) {
        match event {
            Event::Came(place, bytes) => self.came(place, bytes),
            Event::Unsent(place, bytes) => {
                if let Some(client) = &mut self.places[place] {
                    client.output.splice(..0, bytes.iter().copied());
                    client.leaves = true;
                    self.note_due(place);
                }
            }
            Event::Over(place, stream, has_gone) => self.over(place, stream, has_gone),
        }
    }

    fn came(&mut self, place: usize, bytes: &[u8]) {
        let Some(client) = &mut self.places[place] else { return };
        client.is_stuck = false;
        client.input.extend_from_slice(bytes);
        if !client.leaves {
            self.note_due(place);
        }
    }

    fn note_due(&mut self, place: usize) {
        if let Some(client) = &mut self.places[place]
            && !std::mem::replace(&mut client.is_due, true)
        {
            self.due.push(place);
        }
    }

    /// Answers what has come in, sends the answers, and has those leave who are to.
    pub(crate) fn serve(&mut self, sockets: &mut impl Sockets) {
        for group in self.due.chunks(AHEAD) {
            if group.len() > 1 {
                self.answers.expect(group.iter().filter_map(|place| Some(&*self.places[*place].as_ref()?.input)));
            }
            for place in group {
                if let Some(client) = &mut self.places[*place] {
                    client.answer(&mut self.answers);
                }
            }
        }
        for place in self.due.drain(..) {
            let Some(client) = &mut self.places[place] else { continue };
            client.is_due = false;
            if client.leaves {
                sockets.leave(place);
            } else if !client.output.is_empty() {
                sockets.send(place, &mut client.output);
                if client.output.capacity() > KEPT_BYTES_MAX {
                    client.output = Vec::new();
                }
            }
        }
    }

    fn over(&mut self, place: usize, stream: TcpStream, has_gone: bool) {
        let Some(mut client) = self.places[place].take() else { return };
        client.answer(&mut self.answers);
        let Client { input, output, pass, .. } = client;
        self.free.push(place);
        // Who only says that no more requests come still waits for answers.
        if !has_gone || !output.is_empty() || !input.is_empty() {
            (self.back)(Moving { stream, input, output, pass });
        }
    }

    /// Has those leave whose next request does not become whole: the server's thread knows how long that may take.
    pub(crate) fn look(&mut self) {
        for place in 0..self.places.len() {
            let Some(client) = &mut self.places[place] else { continue };
            let is_partial = !client.input.is_empty() && !client.leaves;
            if is_partial && std::mem::replace(&mut client.is_stuck, true) {
                client.leaves = true;
                self.note_due(place);
            }
        }
    }
}
