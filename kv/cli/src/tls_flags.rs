//! The flags `--cacert`, `--cert` and `--key`, for servers and for every command that connects to a cluster.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use skerry_net::authority::{CLIENT, CertDirectory};
use skerry_net::{Dialer, DialerExt as _, SecurityConfig};

use crate::error::{Error, Result};
use crate::output::text::shell_quote;

// The fields are not named after their flags, because many commands have an argument with the id `key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[group(skip)]
pub(crate) struct TlsFiles {
    /// Use TLS, and trust the authorities in this PEM file
    #[arg(long = "cacert", value_name = "FILE", help_heading = "TLS")]
    tls_ca: Option<PathBuf>,
    /// The certificate for TLS, followed by any intermediate ones
    #[arg(long = "cert", value_name = "FILE", help_heading = "TLS")]
    tls_cert: Option<PathBuf>,
    /// The private key for --cert, without a password
    #[arg(long = "key", value_name = "FILE", help_heading = "TLS")]
    tls_key: Option<PathBuf>,
}

impl TlsFiles {
    pub(crate) fn is_empty(&self) -> bool {
        *self == TlsFiles::default()
    }

    /// Overrides the paths for which a flag was given. Fails unless all three paths are then set.
    pub(crate) fn apply(&self, config: &mut SecurityConfig) -> Result<()> {
        for (name, flag, setting) in [
            ("--cacert", &self.tls_ca, &mut config.ca_path),
            ("--cert", &self.tls_cert, &mut config.cert_path),
            ("--key", &self.tls_key, &mut config.key_path),
        ] {
            if let Some(path) = flag {
                *setting = path.display().to_string();
            }
            if setting.is_empty() {
                return Err(Error(format!(
                    "{name} is missing; TLS needs --cacert, --cert and --key, or a directory in --certs"
                )));
            }
        }
        Ok(())
    }

    /// Returns a client's dialer. The flags override the files in `directory`. With neither, the dialer has no TLS.
    pub(crate) fn dialer(&self, directory: Option<&Path>) -> Result<Dialer> {
        let mut config = SecurityConfig::default();
        match directory.map(CertDirectory::new) {
            None if self.is_empty() => return Ok(Dialer::default()),
            None => {}
            Some(directory) if self.tls_key.is_some() => {
                config.use_cert_directory(&directory, CLIENT.file_stem)
            }
            Some(directory) => config.use_client_cert_directory(&directory)?,
        }
        self.apply(&mut config)?;

        let dialer = Dialer::from_config(&config)?;
        dialer.check_certificate()?;
        Ok(dialer)
    }

    /// Formats these flags and `--certs` with absolute paths, for a command to paste. Each flag begins with a space.
    pub(crate) fn to_command_line(&self, directory: Option<&Path>) -> Result<String> {
        let mut line = String::new();
        for (flag, path) in [
            ("--certs", directory),
            ("--cacert", self.tls_ca.as_deref()),
            ("--cert", self.tls_cert.as_deref()),
            ("--key", self.tls_key.as_deref()),
        ] {
            if let Some(path) = path {
                let path = std::path::absolute(path)?;
                line += &format!(" {flag} {}", shell_quote(&path.to_string_lossy()));
            }
        }
        Ok(line)
    }
}

// The TLS flags for the cluster that an import reads from.
#[derive(Debug, Args)]
pub(crate) struct SourceTls {
    /// Like --certs, for the source
    #[arg(long, value_name = "DIR")]
    source_certs: Option<PathBuf>,
    /// Like --cacert, for the source
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_cacert: Option<PathBuf>,
    /// Like --cert, for the source
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Like --key, for the source
    #[arg(long, value_name = "FILE", requires = "source_cacert")]
    source_key: Option<PathBuf>,
}

impl SourceTls {
    pub(crate) fn dialer(self) -> Result<Dialer> {
        let files = TlsFiles {
            tls_ca: self.source_cacert,
            tls_cert: self.source_cert,
            tls_key: self.source_key,
        };
        files.dialer(self.source_certs.as_deref())
    }
}

/// The arguments of a command that takes [`TlsFiles`] before or after any of its subcommands.
///
/// clap's global flags cannot do this, because some subcommands have their own `--key`: a split key, or the key for the
/// source of an import. After such a subcommand none of the three flags is added, so that none is misunderstood.
#[derive(Debug)]
pub(crate) struct WithTlsFiles<T> {
    pub(crate) arguments: T,
    pub(crate) files: TlsFiles,
}

impl<T: Args> Args for WithTlsFiles<T> {
    fn augment_args(command: Command) -> Command {
        let template = TlsFiles::augment_args(Command::new("tls"));
        let flags: Vec<_> = template.get_arguments().cloned().collect();
        add_recursively(T::augment_args(command), &flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// Adds `flags` to `command` and all its subcommands, except those that already have a flag of the same name.
fn add_recursively(command: Command, flags: &[Arg]) -> Command {
    let has_conflict = command
        .get_arguments()
        .any(|existing| flags.iter().any(|flag| flag.get_long() == existing.get_long()));
    let command = if has_conflict { command } else { command.args(flags) };
    command.mut_subcommands(|subcommand| add_recursively(subcommand, flags))
}

impl<T: FromArgMatches> FromArgMatches for WithTlsFiles<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        // If a flag is given at several levels, the innermost subcommand wins.
        let last_value = |id| {
            let levels = std::iter::successors(Some(matches), |level| Some(level.subcommand()?.1));
            levels
                .filter_map(|level| level.try_get_one::<PathBuf>(id).ok().flatten())
                .last()
                .cloned()
        };

        let files = TlsFiles {
            tls_ca: last_value("tls_ca"),
            tls_cert: last_value("tls_cert"),
            tls_key: last_value("tls_key"),
        };
        Ok(WithTlsFiles { arguments: T::from_arg_matches(matches)?, files })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
