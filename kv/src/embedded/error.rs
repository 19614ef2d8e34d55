//! Converts the errors of opening and closing a store to those of the library.

use super::Error;

impl From<crate::Error> for Error {
    fn from(error: crate::Error) -> Error {
        use skerry_raftstore::Error as StoreError;
        let text = error.to_string();
        match error {
            crate::Error::Unknown(reason) => Error::Unknown(reason),
            crate::Error::Startup(_) => Error::Open(text),
            crate::Error::Store(StoreError::DirectoryLocked(path)) => Error::Open(format!(
                "{} is open already, in this process or in another one: close it there first",
                path.display()
            )),
            crate::Error::Store(
                StoreError::DirectoryUnusable { .. }
                | StoreError::DirectoryMismatch { .. }
                | StoreError::Config(_),
            ) => Error::Open(text),
            crate::Error::Store(_) => Error::Corrupted(text),
            _ => Error::Busy(text),
        }
    }
}
