//! Cuts one server off from the network while it keeps running, so that a playground can show a partition.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::client_connection::Io;

/// While this switch is on, every read and write fails on the connections that it controls. Clones share its state.
#[derive(Clone, Default)]
pub struct IsolationSwitch(Arc<AtomicBool>);

impl IsolationSwitch {
    pub fn set_isolated(&self, is_isolated: bool) {
        self.0.store(is_isolated, Ordering::Relaxed);
    }

    pub fn is_isolated(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Fails while the switch is on.
    pub(crate) fn check(&self) -> io::Result<()> {
        if self.is_isolated() {
            return Err(io::Error::new(ErrorKind::NetworkUnreachable, "this store is isolated"));
        }
        Ok(())
    }
}

/// Puts `io` under the control of `switch`, if there is one.
pub(crate) fn with_switch(io: Box<dyn Io>, switch: Option<&IsolationSwitch>) -> Box<dyn Io> {
    match switch {
        Some(switch) => Box::new(SwitchedIo { io, switch: switch.clone() }),
        None => io,
    }
}

/// The switch wakes no task, so an idle connection fails only when it is next polled.
struct SwitchedIo {
    io: Box<dyn Io>,
    switch: IsolationSwitch,
}

impl AsyncRead for SwitchedIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.switch.check()?;
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl AsyncWrite for SwitchedIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.switch.check()?;
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.switch.check()?;
        Pin::new(&mut self.io).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
