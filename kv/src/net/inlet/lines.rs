//! The receiving end of raft lines ([`crate::net::line`]). Each line has a task, whose last answer says why it ends.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::{Stream, TryStreamExt as _, future};
use skerry_raftstore::time::{Clock as _, SystemClock};
use skerry_security::{Connection, Protocol};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use super::RaftInlet;
use crate::net::line::{self, ANSWER_INTERVAL, Answer, KEEP_ALIVE, PREFACE, read_text};

/// A sender that is silent for this long has vanished: an idle one would have sent an empty batch.
const SILENCE_MAX: Duration = KEEP_ALIVE.saturating_mul(5);
/// How long the sender has to read the last answer. Closing with unread input would reset the connection instead.
const LINGER: Duration = Duration::from_secs(1);

type Line = BufReader<Connection>;

/// Serves the raft lines among a port's connections, and returns the others. `bytes_max` limits a batch.
pub fn divert_lines(
    incoming: impl Stream<Item = io::Result<Connection>>,
    bytes_max: usize,
    inlet: impl Fn() -> Option<RaftInlet>,
) -> impl Stream<Item = io::Result<Connection>> {
    incoming.try_filter_map(move |connection| {
        if connection.protocol() != Protocol::Raft {
            return future::ok(Some(connection));
        }
        tokio::spawn(serve(BufReader::new(connection), inlet(), bytes_max));
        future::ok(None)
    })
}

async fn serve(mut line: Line, inlet: Option<RaftInlet>, bytes_max: usize) {
    let last = match (line.get_ref().check_node(), inlet) {
        (Err(status), _) => Answer::Refused(status.message().to_string()),
        (Ok(()), None) => Answer::Refused("this port receives no raft messages yet".to_string()),
        (Ok(()), Some(inlet)) => {
            let mut stopping = inlet.stopping.clone();
            tokio::select! {
                biased;
                // An error means that the node is gone.
                _ = stopping.wait_for(|stopping| *stopping) => Answer::Stopping,
                Err(reason) = receive(&mut line, &inlet, bytes_max) => Answer::Refused(reason),
            }
        }
    };
    let closing = async {
        answer(&mut line, &last).await.ok()?;
        line.shutdown().await.ok()?;
        tokio::io::copy(&mut line, &mut tokio::io::sink()).await.ok()
    };
    // The sender may be gone already.
    let _ = timeout(LINGER, closing).await;
}

/// Delivers batches until the line ends or is refused. Returns the reason.
async fn receive(
    line: &mut Line,
    inlet: &RaftInlet,
    bytes_max: usize,
) -> Result<Infallible, String> {
    let handshake = timeout(SILENCE_MAX, read_handshake(line)).await.ok().flatten();
    let handshake = handshake.ok_or_else(|| format!("a raft line begins with {PREFACE:?}"))?;
    let (cluster_id, sender) = handshake.split_once(' ').unzip();
    inlet.admit(cluster_id, sender)?;
    let (mut received, mut next_answer) = (BytesMut::new(), Duration::ZERO);
    loop {
        while let Some(batch) = line::decode(&mut received, bytes_max)? {
            inlet.deliver(batch)?;
        }
        // Also in the middle of a batch: on a slow network, a large one takes longer than the sender would wait.
        let now = SystemClock.monotonic();
        if now >= next_answer {
            answer(line, &Answer::Ok).await.map_err(|error| error.to_string())?;
            next_answer = now + ANSWER_INTERVAL;
        }
        let read = timeout(SILENCE_MAX, line.read_buf(&mut received)).await;
        if !matches!(read, Ok(Ok(1..))) {
            return Err("nothing arrives any more".to_string());
        }
    }
}

async fn read_handshake(line: &mut Line) -> Option<String> {
    read_text(line).await.filter(|first| first == PREFACE)?;
    read_text(line).await
}

async fn answer(line: &mut Line, answer: &Answer) -> io::Result<()> {
    line.write_all(answer.text().as_bytes()).await?;
    line.flush().await
}
