//! A small certificate authority, for `skerry cert`, playgrounds and tests.
//!
//! A [`CertDirectory`] has the files that servers and clients need. The authority's key is in a sibling directory, so
//! that copying the certificates to a machine does not let it issue more. Keys are ECDSA P-256, which all clients
//! accept.
//!
//! Each machine has a directory of the same layout below `nodes`, with a key of its own. Renewing overwrites files that
//! may still be in use elsewhere, so the authority records every serial number.
//!
//! **Invariant.** Revoking a certificate also revokes those that it has replaced, and no other holder's.
//! Checked by `a_machine_is_revoked_alone_and_with_its_earlier_keys`.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use skerry_base::hex::{from_hex, to_hex};
use skerry_proto::etcd::{certificate_uri, common_name, tenant_host};

pub use crate::cert_directory::{ADMIN, BuiltinRole, CLIENT, CertDirectory, METRICS, NODE};
use crate::certificates::{hosts_of, parse_certificate, parse_pem};
pub use crate::validity::DAY_S;
use crate::{Error, Result, now_s};

const AUTHORITY_DAYS: u64 = 3_650;
/// Certificates are backdated by this much, for machines whose clocks are behind.
const SKEW_S: u64 = 60 * 60;
/// A node reaches its own ports under these names.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The directory that has a subdirectory for each machine.
const NODES_DIR: &str = "nodes";
/// In the authority's directory: a line for each certificate, oldest first, with its serial number and its file.
const ISSUED_FILE: &str = "issued";

impl CertDirectory {
    /// Returns the hosts that the node's certificate names, or none if there is no such file. The names of etcd
    /// tenants that were derived from them are left out.
    pub fn hosts(&self) -> Result<Vec<String>> {
        let path = self.cert(NODE.file_stem);
        if !path.exists() {
            return Ok(Vec::new());
        }

        let der = read_certificate(&path)?;
        let certificate = parse_certificate(&der)
            .ok_or_else(|| Error::MalformedCertificate { path: path.clone() })?;

        let mut hosts = hosts_of(&certificate);
        let derived = tenant_wildcards(&hosts);
        hosts.retain(|host| !derived.contains(host));
        Ok(hosts)
    }

    /// The directory to copy to the machine `host`.
    pub fn machine(&self, host: &str) -> CertDirectory {
        CertDirectory(self.0.join(NODES_DIR).join(host))
    }

    /// Returns the hosts that have a directory.
    pub fn machines(&self) -> Vec<String> {
        let entries = fs::read_dir(self.0.join(NODES_DIR)).into_iter().flatten().flatten();
        let hosts = entries.filter_map(|entry| entry.file_name().into_string().ok());
        hosts.filter(|host| self.machine(host).ca().exists()).collect()
    }

    /// The directory with the authority's key.
    pub fn authority(&self) -> CertDirectory {
        let mut path = self.0.clone().into_os_string();
        path.push("-authority");
        CertDirectory(path.into())
    }
}

/// Returns the names under which the clients of any etcd tenant can reach `hosts`.
fn tenant_wildcards(hosts: &[String]) -> BTreeSet<String> {
    hosts.iter().filter(|host| !host.starts_with('*')).map(|host| tenant_host("*", host)).collect()
}

/// The name, usages and validity period of a certificate to issue.
#[derive(Clone, Debug)]
pub struct CertSubject {
    pub name: String,
    /// The names and addresses of a server. Without any, the certificate is not for servers.
    pub hosts: Vec<String>,
    /// An alternative name for a client.
    pub uri: Option<String>,
    pub is_client: bool,
    /// The validity period, in seconds since 1970.
    pub valid_s: Range<u64>,
}

impl CertSubject {
    /// Describes a client certificate that is valid for `days` from now.
    pub fn client(name: &str, days: u64) -> CertSubject {
        let valid_s = now_s() - SKEW_S..now_s() + days * DAY_S;
        CertSubject {
            name: name.to_string(),
            hosts: Vec::new(),
            uri: None,
            is_client: true,
            valid_s,
        }
    }

    /// Describes the certificate of an etcd tenant's client. The common name is its user in etcd's API.
    pub fn etcd_client(tenant: &str, id: u32, days: u64) -> CertSubject {
        let uri = Some(certificate_uri(tenant, id));
        CertSubject { uri, ..CertSubject::client(&common_name(tenant, id), days) }
    }

    /// Describes a node's certificate, which names `hosts`, the loopback addresses, and all etcd tenants on them.
    fn node(hosts: &[String], days: u64) -> CertSubject {
        let loopback = LOOPBACK.map(String::from).into_iter().filter(|host| !hosts.contains(host));
        let mut hosts: Vec<String> = hosts.iter().cloned().chain(loopback).collect();
        hosts.extend(tenant_wildcards(&hosts));
        CertSubject { hosts, ..CertSubject::client(NODE.common_name, days) }
    }

    fn params(&self) -> Result<CertificateParams> {
        let mut params = CertificateParams::new(self.hosts.clone())?;
        if let Some(uri) = &self.uri {
            params.subject_alt_names.push(SanType::URI(uri.as_str().try_into()?));
        }
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, &self.name);

        let epoch = date_time_ymd(1970, 1, 1);
        params.not_before = epoch + Duration::from_secs(self.valid_s.start);
        params.not_after = epoch + Duration::from_secs(self.valid_s.end);
        Ok(params)
    }
}

/// An authority, and the directory that it issues to.
pub struct Authority {
    directory: CertDirectory,
    issuer: Issuer<'static, KeyPair>,
}

impl From<rcgen::Error> for Error {
    fn from(error: rcgen::Error) -> Error {
        Error::Issue(error.into())
    }
}

impl Authority {
    /// Opens the authority of `directory`.
    pub fn open(directory: &CertDirectory) -> Result<Authority> {
        let authority_dir = directory.authority();
        let key = KeyPair::from_pem(&read(&authority_dir.key("ca"))?)?;
        let issuer = Issuer::from_ca_cert_pem(&read(&authority_dir.ca())?, key)?;
        Ok(Authority { directory: directory.clone(), issuer })
    }

    /// Opens the authority of `directory`, or makes one if the directory trusts none yet.
    pub fn open_or_create(directory: &CertDirectory) -> Result<Authority> {
        let authority_dir = directory.authority();
        if !authority_dir.ca().exists() && !directory.ca().exists() {
            // The nodes have copies of the authority's certificate, but this may be the only copy of its key.
            if authority_dir.key("ca").exists() {
                return Err(Error::MissingAuthority {
                    certificate: authority_dir.ca(),
                    key: authority_dir.key("ca"),
                });
            }

            let key = new_key()?;
            // Two authorities need different names while one replaces the other.
            let tail = key.public_key_raw().iter().rev().take(4);
            let tail: String = tail.map(|byte| format!("{byte:02x}")).collect();
            let name = format!("Skerry authority {tail}");
            let mut params = CertSubject::client(&name, AUTHORITY_DAYS).params()?;
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

            write_atomically(&authority_dir.key("ca"), &key.serialize_pem())?;
            write_atomically(&authority_dir.ca(), &params.self_signed(&key)?.pem())?;
        }

        let authority = Authority::open(directory)?;
        if !directory.ca().exists() {
            authority.write_crl(authority.revoked_serials()?)?;
            write_atomically(&directory.ca(), &read(&authority_dir.ca())?)?;
        }
        Ok(authority)
    }

    /// Issues the certificates of all four roles, in place of any earlier ones. `hosts` are those of all nodes.
    pub fn issue_roles(&self, hosts: &[String], days: u64) -> Result<()> {
        self.issue(NODE.file_stem, &CertSubject::node(hosts, days))?;
        for role in [ADMIN, CLIENT, METRICS] {
            self.issue(role.file_stem, &CertSubject::client(role.common_name, days))?;
        }
        Ok(())
    }

    /// Fills the directory of `machine`, whose certificate names only `hosts` and the loopback.
    pub fn issue_machine(&self, machine: &str, hosts: &[String], days: u64) -> Result<()> {
        let file_stem = format!("{NODES_DIR}/{machine}/{}", NODE.file_stem);
        self.issue(&file_stem, &CertSubject::node(hosts, days))?;

        let directory = self.directory.machine(machine);
        write_atomically(&directory.crl(), &read(&self.directory.authority().crl())?)?;
        write_atomically(&directory.ca(), &read(&self.directory.ca())?)
    }

    /// Writes a new key and its certificate under the name `file_stem`.
    pub fn issue(&self, file_stem: &str, subject: &CertSubject) -> Result<()> {
        let key = new_key()?;
        let mut params = subject.params()?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        if !subject.hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        if subject.is_client {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        }

        let certificate = params.signed_by(&key, &self.issuer)?;
        let parsed =
            parse_certificate(certificate.der()).expect("a new certificate is well-formed");

        // Record the serial number first, so that no certificate exists that a later revocation would miss.
        self.record_serial(file_stem, parsed.raw_serial())?;
        write_atomically(&self.directory.key(file_stem), &key.serialize_pem())?;
        write_atomically(&self.directory.cert(file_stem), &certificate.pem())
    }

    /// Appends a certificate to [`ISSUED_FILE`], and syncs that file.
    fn record_serial(&self, file_stem: &str, serial: &[u8]) -> Result<()> {
        let path = self.directory.authority().0.join(ISSUED_FILE);
        let append = || {
            let mut list = OpenOptions::new().append(true).create(true).mode(0o600).open(&path)?;
            list.write_all(format!("{} {file_stem}\n", to_hex(serial)).as_bytes())?;
            list.sync_all()
        };
        append().map_err(|source| Error::Write { path: path.to_path_buf(), source })
    }

    /// Returns the serial numbers that were issued to the same file before `serial`.
    fn earlier_serials(&self, serial: &[u8]) -> Result<Vec<Vec<u8>>> {
        let path = self.directory.authority().0.join(ISSUED_FILE);
        let serial = to_hex(serial);
        let list = if path.exists() { read(&path)? } else { String::new() };

        // Search from the newest entry, so that only older entries remain after the match.
        let mut entries = list.lines().rev().filter_map(|line| line.split_once(' '));
        let Some((_, file_stem)) = entries.find(|(hex, _)| *hex == serial) else {
            return Ok(Vec::new());
        };
        let earlier = entries.filter(|(_, stem)| *stem == file_stem);
        Ok(earlier.filter_map(|(hex, _)| from_hex(hex)).collect())
    }

    /// Whether `file` has a certificate that is on the revocation list.
    pub fn is_revoked(&self, file: &Path) -> Result<bool> {
        let serial = read_certificate(file)
            .ok()
            .and_then(|der| Some(parse_certificate(&der)?.raw_serial().to_vec()));
        let revoked = self.revoked_serials()?;
        Ok(serial.is_some_and(|serial| revoked.contains(&serial)))
    }

    /// Adds the certificate in `file` to the revocation list, along with the certificates that it has replaced.
    pub fn revoke(&self, file: &Path) -> Result<()> {
        let revoked_der = read_certificate(file)?;
        let authority_der = read_certificate(&self.directory.authority().ca())?;
        let revoked = match (parse_certificate(&revoked_der), parse_certificate(&authority_der)) {
            (Some(revoked), Some(authority)) if revoked.issuer() == authority.subject() => revoked,
            _ => return Err(Error::ForeignCertificate { path: file.to_path_buf() }),
        };

        let mut serials = self.revoked_serials()?;
        serials.extend(self.earlier_serials(revoked.raw_serial())?);
        serials.push(revoked.raw_serial().to_vec());
        serials.sort();
        serials.dedup();
        self.write_crl(serials)
    }

    /// Returns the serial numbers in the authority's own copy of the revocation list.
    fn revoked_serials(&self) -> Result<Vec<Vec<u8>>> {
        let path = self.directory.authority().crl();
        if !path.exists() {
            return Ok(Vec::new());
        }

        let name = path.display().to_string();
        let lists: Vec<CertificateRevocationListDer> =
            parse_pem(read(&path)?.as_bytes(), &name, "revocation list")?;
        let (_, list) = x509_parser::parse_x509_crl(&lists[0])
            .map_err(|error| Error::RevocationList { path, source: error.into() })?;
        Ok(list.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec()).collect())
    }

    /// Signs a revocation list of `serials`, and writes it to every directory that has a copy.
    fn write_crl(&self, serials: Vec<Vec<u8>>) -> Result<()> {
        let validity = CertSubject::client("", AUTHORITY_DAYS).params()?;
        let entry = |serial: &Vec<u8>| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: validity.not_before,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: validity.not_before,
            next_update: validity.not_after,
            crl_number: (1 + serials.len() as u64).into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };

        let pem = list.signed_by(&self.issuer)?.pem()?;
        write_atomically(&self.directory.authority().crl(), &pem)?;
        for host in self.directory.machines() {
            write_atomically(&self.directory.machine(&host).crl(), &pem)?;
        }
        write_atomically(&self.directory.crl(), &pem)
    }
}

/// Returns the first certificate in a PEM file.
fn read_certificate(path: &Path) -> Result<CertificateDer<'static>> {
    Ok(parse_pem(read(path)?.as_bytes(), &path.display().to_string(), "certificate")?.remove(0))
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).map_err(|source| Error::Read { path: path.to_path_buf(), source })
}

/// Generates a P-256 key. rcgen's default is P-384, for which ring has no fast code: a handshake would cost several
/// times as much.
fn new_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

/// Replaces a file atomically, so that a server never reads half of it. Only the owner may read the file.
fn write_atomically(path: &Path, text: &str) -> Result<()> {
    let directory = path.parent().expect("a file has a parent directory");
    let temporary = path.with_extension("tmp");
    let write = || {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        // A temporary file from an earlier attempt may have other permissions.
        let _ = fs::remove_file(&temporary);
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(|source| Error::Write { path: path.to_path_buf(), source })
}
