//! The protocols that share a port, and how a new connection shows which one it speaks.

/// The length of HTTP/2's connection preface. hyper waits for it without a timeout.
pub(crate) const PREFACE_BYTES: usize = 24;

/// The name of HTTP/2 in a TLS handshake (ALPN).
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
/// Another name of HTTP/2. It is the only one that release 0.2.0 offers for calls with [`CALLER_HEADER`].
pub(crate) const ALPN_IMPERSONATION: &[u8] = b"skerry-caller";
pub(crate) const ALPN_RAFT: &[u8] = b"skerry-raft";

/// The response to a plain connection at a port that requires TLS. Clients recognise this text.
pub const TLS_REQUIRED: &str =
    "this port needs TLS with a client certificate (skerry ctl: --certs)";

/// How the message of a proxy begins if it could not connect to the target, so that the call has had no effect.
pub const NOT_FORWARDED: &str = "cannot forward the call";

/// Names the caller on whose behalf a node makes a call.
pub const CALLER_HEADER: &str = "skerry-caller";

/// The protocol that a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1, or an unknown protocol, which is also left to the HTTP server.
    Http1,
    Http2,
    /// Raft messages between nodes.
    Raft,
}

impl Protocol {
    /// Recognises a plain connection by its first bytes. The methods of HTTP are in upper case.
    pub(crate) fn from_first_bytes(first: [u8; 2]) -> Protocol {
        match &first {
            b"PR" => Protocol::Http2,
            [b's', _] => Protocol::Raft,
            _ => Protocol::Http1,
        }
    }

    /// Recognises a TLS connection by the protocol that its handshake has negotiated.
    pub(crate) fn from_alpn(alpn: Option<&[u8]>) -> Protocol {
        match alpn {
            Some(ALPN_HTTP2 | ALPN_IMPERSONATION) => Protocol::Http2,
            Some(ALPN_RAFT) => Protocol::Raft,
            _ => Protocol::Http1,
        }
    }
}
