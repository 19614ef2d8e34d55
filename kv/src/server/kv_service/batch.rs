//! `BatchCommands`: a stream of commands, each answered when it finishes, in any order.
//!
//! 1. A *frame* arrives: a list of commands, each with a client-chosen id. It waits for memory ([`CommandBudget`]).
//! 2. Its commands start, at most [`COMMANDS_MAX`] per stream at a time. Each runs like the unary call
//!    ([`super::commands`]): same code, same permits, same errors.
//! 3. Responses that are ready together are sent in one frame. No response waits for another.
//!
//! One task drives a stream and all its commands, and polls a command only when it is woken. The task keeps polling
//! even if the client does not read: a stalled command that holds a permit or latch would block other clients.
//!
//! # Failures
//!
//! * The server stops reading from a client that does not read its responses or has [`COMMANDS_MAX`] commands in
//!   flight. HTTP/2 flow control keeps the rest at the client.
//! * A frame that cannot be decoded, or whose id count differs from its command count, fails the stream. So does
//!   shutdown, after the running commands are answered.
//! * If the client disconnects, its reads are dropped and its accepted writes still take effect.
//! * Where a unary call would fail with a gRPC status, the command's response carries a region error.
//! * A write with an unknown outcome gets no response and fails the stream. The other commands have [`GRACE_PERIOD`] to
//!   finish. The client retries unanswered commands on a new stream.
//!
//! **Invariant.** Every command of a frame that was read is answered exactly once, unless the stream ends first.
//!
//! What it does not do: commands are not ordered, the stream has no deadline (each command has its own), and a slow
//! client's unread responses are limited only by count.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::iter::Zip;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use skerry_proto::tikvpb::batch_commands_request::Request as Command;
use skerry_proto::tikvpb::batch_commands_response::Response as Answer;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd::GetHealthFeedback;
use skerry_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Sleep, sleep};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::KvService;
use super::commands::{self, UnknownOutcome};
use crate::server::admission::Reservation;

/// Commands per stream that are running or have an unsent response.
pub(super) const COMMANDS_MAX: usize = 4_096;
/// Commands started in a row before yielding to other tasks.
const BEGUN_MAX: usize = 128;
/// Responses per frame.
const ANSWERS_MAX: usize = 128;
/// Response frames queued between a stream's task and its connection.
const FRAMES_WAITING_MAX: usize = 2;
/// How long the remaining commands of a failing stream may run. Meanwhile the stream is not read, so all the client's
/// requests to this store wait.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
/// The memory charged for a running command, in addition to its frame.
const COMMAND_BYTES: usize = 1 << 10;
/// The memory budget for the commands of all streams. A frame reserves memory for its bytes and commands, and releases
/// it when the last command finishes, because the commands share the frame's bytes. Clones share the budget.
#[derive(Clone)]
pub(super) struct CommandBudget {
    /// Permits are [`COMMAND_BYTES`] each, so that their number fits its counter.
    semaphore: Arc<Semaphore>,
    permits: usize,
}

impl CommandBudget {
    pub(super) fn new(bytes_max: usize) -> CommandBudget {
        let permits = (bytes_max / COMMAND_BYTES).clamp(1, u32::MAX as usize / 2);
        CommandBudget { semaphore: Arc::new(Semaphore::new(permits)), permits }
    }

    /// Reserves memory for a frame. If admission has already reserved its bytes (`room`), only the commands are
    /// charged. A frame larger than the budget waits for the whole budget.
    async fn take(self, frame: Frame, room: Option<OwnedSemaphorePermit>) -> (Frame, Held) {
        let bytes = if room.is_some() { 0 } else { frame.bytes };
        let permits = frame.commands.len().min(COMMANDS_MAX) + bytes.div_ceil(COMMAND_BYTES);
        let permits = u32::try_from(permits.min(self.permits)).expect("clamped above");
        let permit = self.semaphore.acquire_many_owned(permits).await;
        (frame, Held { _permit: permit.expect("it is never closed"), _room: room })
    }
}

/// The reservations that a frame holds until its last command finishes.
struct Held {
    _permit: OwnedSemaphorePermit,
    _room: Option<OwnedSemaphorePermit>,
}

type Answers = Result<BatchCommandsResponse, Status>;
/// A finished command's id and response, unless its outcome is unknown.
type Ended = Result<(u64, Answer), UnknownOutcome>;

/// Serves the commands of `inbound`. `room` supplies the admission reservation of each large frame.
pub(super) fn serve<S>(service: KvService, inbound: S, room: Reservation) -> ReceiverStream<Answers>
where
    S: Stream<Item = Result<BatchCommandsRequest, Status>> + Send + Unpin + 'static,
{
    let (outbound, answers) = mpsc::channel(FRAMES_WAITING_MAX);
    tokio::spawn(drive(service, inbound, room, outbound));
    ReceiverStream::new(answers)
}

/// Runs a stream until it ends.
async fn drive<S>(
    service: KvService,
    inbound: S,
    room: Reservation,
    outbound: mpsc::Sender<Answers>,
) where
    S: Stream<Item = Result<BatchCommandsRequest, Status>> + Unpin,
{
    let mut stop = pin!(service.home.stop());
    let mut grace_period = pin!(OptionFuture::<Sleep>::from(None));
    let mut gone = pin!(outbound.closed());
    let mut intake = Intake::new(inbound, room, service.home.command_budget.clone());
    let mut running = FuturesUnordered::new();
    let mut done = VecDeque::new();
    let mut last_score = 0;
    let mut end = None;
    loop {
        // Unsent responses count against the limit, which throttles a client that does not read.
        let room = COMMANDS_MAX - running.len() - done.len();
        for (command, id, held) in intake.by_ref().take(room.min(BEGUN_MAX)) {
            running.push(run(&service, id, command, held));
        }
        if intake.is_over() && running.is_empty() && done.is_empty() {
            break;
        }
        let has_room = running.len() + done.len() < COMMANDS_MAX;
        tokio::select! {
            biased;
            () = &mut gone => return,
            ended = gather(&mut running, &mut done), if !running.is_empty() => {
                // Only a broken stream can signal an unknown outcome. Let the other commands finish first.
                if ended == Err(UnknownOutcome) && end.is_none() {
                    intake.close();
                    end = Some(Status::unavailable("the outcome of a write is unknown"));
                    grace_period.set(Some(sleep(GRACE_PERIOD)).into());
                }
            }
            place = outbound.reserve(), if !done.is_empty() => match place {
                Ok(place) => place.send(Ok(frame(&service, &mut done, &mut last_score))),
                Err(_closed) => return,
            },
            Some(()) = &mut grace_period, if !running.is_empty() => running.clear(),
            () = &mut stop, if end.is_none() => {
                intake.close();
                end = Some(Status::unavailable("the store is stopping"));
            }
            // The frame has more commands to start, but other tasks run first.
            () = tokio::task::yield_now(), if has_room && intake.has_next() => {}
            read = intake.read(), if has_room && intake.may_read() => if let Err(status) = read {
                end = Some(status);
                break;
            },
        }
    }
    // Commands that are no longer polled must release their permits and latches.
    drop(running);
    if let Some(status) = end {
        // The client may have disconnected.
        let _ = outbound.send(Err(status)).await;
    }
}

async fn run(service: &KvService, id: u64, command: Command, held: Arc<Held>) -> Ended {
    let answer = match command.cmd {
        Some(command) => commands::run(service, command).await?,
        // Unsupported command. Clients recognize the empty response.
        None => Answer { cmd: None },
    };
    drop(held);
    Ok((id, answer))
}

/// Waits for a command to finish, then collects all finished ones. Fails if any has an unknown outcome.
async fn gather<F>(
    running: &mut FuturesUnordered<F>,
    done: &mut VecDeque<(u64, Answer)>,
) -> Result<(), UnknownOutcome>
where
    F: Future<Output = Ended>,
{
    poll_fn(|context| {
        let (before, mut all) = (done.len(), Ok(()));
        while let Poll::Ready(Some(ended)) = Pin::new(&mut *running).poll_next(context) {
            match ended {
                Ok(answer) => done.push_back(answer),
                Err(UnknownOutcome) => all = Err(UnknownOutcome),
            }
        }
        let is_any = done.len() > before || all.is_err();
        if is_any { Poll::Ready(all) } else { Poll::Pending }
    })
    .await
}

/// Builds the next response frame. Includes health feedback if the slow score has changed, or if a command asked for
/// it: the Go client reads the frame's feedback and ignores the response's.
fn frame(
    service: &KvService,
    done: &mut VecDeque<(u64, Answer)>,
    last_score: &mut i32,
) -> BatchCommandsResponse {
    let count = done.len().min(ANSWERS_MAX);
    let (request_ids, responses): (_, Vec<_>) = done.drain(..count).unzip();
    let feedback = service.home.feedback();
    let is_news = feedback.slow_score != std::mem::replace(last_score, feedback.slow_score);
    let is_asked = responses.iter().any(|answer| matches!(answer.cmd, Some(GetHealthFeedback(_))));
    let health_feedback = (is_news || is_asked).then_some(feedback);
    BatchCommandsResponse { responses, request_ids, health_feedback, ..Default::default() }
}

/// A validated request frame.
struct Frame {
    commands: Vec<Command>,
    ids: Vec<u64>,
    /// Its length on the wire.
    bytes: usize,
}

type Waiting = Pin<Box<dyn Future<Output = (Frame, Held)> + Send>>;

/// Reads commands from the stream, one frame at a time.
struct Intake<S> {
    /// `None` once reading has stopped.
    inbound: Option<S>,
    /// The admission reservation of the last frame read.
    room: Reservation,
    command_budget: CommandBudget,
    /// A frame that waits for memory.
    waiting: Option<Waiting>,
    /// The admitted frame's commands that have not started.
    commands: Zip<std::vec::IntoIter<Command>, std::vec::IntoIter<u64>>,
    held: Option<Arc<Held>>,
}

impl<S> Intake<S>
where
    S: Stream<Item = Result<BatchCommandsRequest, Status>> + Unpin,
{
    fn new(inbound: S, room: Reservation, command_budget: CommandBudget) -> Intake<S> {
        let commands = Vec::new().into_iter().zip(Vec::new());
        Intake { inbound: Some(inbound), room, command_budget, waiting: None, commands, held: None }
    }

    /// Stops reading, and discards commands that have not started.
    fn close(&mut self) {
        (self.inbound, self.waiting, self.held) = (None, None, None);
        self.commands = Vec::new().into_iter().zip(Vec::new());
    }

    fn is_open(&self) -> bool {
        self.inbound.is_some() || self.waiting.is_some()
    }

    /// Whether the last frame has commands that have not started.
    fn has_next(&self) -> bool {
        self.commands.len() > 0
    }

    fn may_read(&self) -> bool {
        self.is_open() && !self.has_next()
    }

    fn is_over(&self) -> bool {
        !self.is_open() && !self.has_next()
    }

    /// Reads a frame and reserves memory for it. Call only after all earlier commands have started. Cancel-safe.
    async fn read(&mut self) -> Result<(), Status> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                let (frame, held) = waiting.await;
                self.waiting = None;
                self.held = Some(Arc::new(held));
                self.commands = frame.commands.into_iter().zip(frame.ids);
                return Ok(());
            }
            let Some(inbound) = &mut self.inbound else { return Ok(()) };
            match poll_fn(|context| Pin::new(&mut *inbound).poll_next(context)).await {
                Some(frame) => {
                    let frame = check(frame?)?;
                    let room = self.room.take();
                    self.waiting = Some(Box::pin(self.command_budget.clone().take(frame, room)));
                }
                None => self.inbound = None,
            }
        }
    }
}

impl<S> Iterator for Intake<S> {
    type Item = (Command, u64, Arc<Held>);

    fn next(&mut self) -> Option<(Command, u64, Arc<Held>)> {
        let Some((command, id)) = self.commands.next() else {
            self.held = None;
            return None;
        };
        let held = self.held.clone().expect("a frame whose commands begin has room");
        Some((command, id, held))
    }
}

fn check(frame: BatchCommandsRequest) -> Result<Frame, Status> {
    let bytes = prost::Message::encoded_len(&frame);
    let BatchCommandsRequest { requests: commands, request_ids: ids, .. } = frame;
    if commands.len() != ids.len() {
        let (commands, ids) = (commands.len(), ids.len());
        let reason = format!("a frame of {commands} commands names {ids} request_ids");
        return Err(Status::invalid_argument(reason));
    }
    Ok(Frame { commands, ids, bytes })
}
