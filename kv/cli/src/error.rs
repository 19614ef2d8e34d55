//! The error of a command. Nothing handles it: it is printed, and the program exits with code 1.

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error message for the user. Any other error converts into it.
#[derive(Debug)]
pub struct Error(pub String);

impl<E: std::error::Error> From<E> for Error {
    fn from(error: E) -> Error {
        Error(error.to_string())
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}
