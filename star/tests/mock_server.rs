//! A server that gives scripted responses to writes.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use star::{Options, StarClient};
use star_core::{
    RequestId,
    message::{
        ManyEntry, ObjectRequest, Request, RequestBody, Response, ResponseBody, Wire,
        frame::{self, Decoder, Frame, FrameKind},
    },
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::{JoinHandle, JoinSet},
};

/// What the server was asked to write, and as which request.
pub(crate) type Asked = Arc<Mutex<Vec<(RequestId, usize)>>>;

/// Answers one write; the second number counts the writes before it.
pub(crate) type Answers = fn(&RequestId, usize, usize) -> ResponseBody;

/// As an answer, this closes the connection instead.
pub(crate) const DISCONNECT: ResponseBody = ResponseBody::Done;

/// As an answer, this is never sent.
pub(crate) const SILENCE: ResponseBody = ResponseBody::NotFound;

async fn serve(mut stream: TcpStream, answers: Answers, asked: Asked) {
    let (mut decoder, mut buffer) = (Decoder::new(4 << 20), BytesMut::new());
    let answer_one = |request_id: &RequestId| {
        let mut asked = asked.lock().unwrap();
        asked.push((request_id.clone(), 1));
        answers(request_id, 0, asked.len() - 1)
    };
    loop {
        while let Some(frame) = decoder.decode(&mut buffer).expect("frames of ours") {
            let Frame::Compact { kind: FrameKind::Request, id, header, tail } = frame else { panic!("{frame:?}") };
            let body = match Request::decode(&header, tail).expect("a request").body {
                RequestBody::Set { request_id, .. } => answer_one(&request_id),
                RequestBody::Object(ref request) if let ObjectRequest::Put { request_id, .. } = &**request => {
                    answer_one(request_id)
                }
                RequestBody::SetMany { entries, request_id, .. } => {
                    let mut asked = asked.lock().unwrap();
                    asked.push((request_id.clone(), entries.len()));
                    let answer = |part| answers(&request_id.part(part as u64), part, asked.len() - 1);
                    let parts = (0..entries.len()).map(|part| ManyEntry { body: answer(part), value_bytes: 0 });
                    ResponseBody::Many(parts.collect())
                }
                _ => ResponseBody::Status("{}".to_owned()),
            };
            if body == DISCONNECT {
                return;
            }
            if body == SILENCE {
                continue;
            }
            let mut out = Vec::new();
            frame::encode(FrameKind::Response, id, &Response { body, value: Bytes::new() }, &[], &mut out);
            stream.write_all(&out).await.expect("the client reads");
        }
        if stream.read_buf(&mut buffer).await.unwrap_or(0) == 0 {
            return;
        }
    }
}

/// A client of a server that gives these answers, and what it asked.
pub(crate) async fn client(answers: Answers) -> (StarClient, Asked) {
    client_with_timeout(answers, Duration::from_secs(120)).await
}

pub(crate) async fn client_with_timeout(answers: Answers, give_up_after: Duration) -> (StarClient, Asked) {
    let server = MockServer::start(answers).await;
    let options = Options { give_up_after, ..Options::one_server() };
    (StarClient::connect(&[server.addr], options).await.expect("the server answers"), server.asked)
}

/// Dropping it does not stop it.
pub(crate) struct MockServer {
    pub(crate) addr: String,
    pub(crate) asked: Asked,
    connections: Arc<Mutex<JoinSet<()>>>,
    acceptor: JoinHandle<()>,
}

impl MockServer {
    pub(crate) async fn start(answers: Answers) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let (asked, connections) = (Asked::default(), Arc::new(Mutex::new(JoinSet::new())));
        let (log, tasks) = (Arc::clone(&asked), Arc::clone(&connections));
        let acceptor = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tasks.lock().unwrap().spawn(serve(stream, answers, Arc::clone(&log)));
            }
        });
        Self { addr, asked, connections, acceptor }
    }

    pub(crate) async fn stop(&mut self) {
        self.acceptor.abort();
        let _ = (&mut self.acceptor).await;
        self.close_connections().await;
    }

    /// Closes all connections, and returns how many it has accepted since the last call.
    pub(crate) async fn close_connections(&self) -> usize {
        let mut connections = std::mem::take(&mut *self.connections.lock().unwrap());
        let count = connections.len();
        connections.shutdown().await;
        count
    }
}
