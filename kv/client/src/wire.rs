//! Turns the status of a failed gRPC call into an error or a text. Used by `message` and `grpc`.

use skerry_net::TLS_REQUIRED;
use tonic::{Code, Status};

use crate::error::Error;

/// Converts the status of a failed call. In doubt, the request may have been executed.
pub(crate) fn status_error(status: &Status) -> Error {
    let reason = describe_status(status);
    match status.code() {
        _ if causes(status).any(|cause| cause.is::<tonic::ConnectError>()) => Error::Busy(reason),
        Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented | Code::PermissionDenied => {
            Error::Invalid(reason)
        }
        Code::ResourceExhausted
            if status.metadata().contains_key(skerry_proto::grpc::RETRY_HEADER) =>
        {
            Error::Busy(reason)
        }
        Code::DataLoss => Error::Corrupted(reason),
        _ => Error::Unknown(reason),
    }
}

/// Describes a status with its causes: *transport error* alone says nothing.
pub fn describe_status(status: &Status) -> String {
    // A port that needs TLS says so in a GOAWAY frame, which four layers wrap in words of their own.
    if causes(status).any(|cause| cause.to_string().contains(TLS_REQUIRED)) {
        return TLS_REQUIRED.to_string();
    }
    let reasons = causes(status).map(ToString::to_string);
    reasons.fold(status.message().to_string(), |text, reason| {
        if text.contains(&reason) { text } else { format!("{text}: {reason}") }
    })
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |error| error.source())
}
