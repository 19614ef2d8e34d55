//! Chains and bundles as other authorities make them. `tests/tests/processes/security/own_authority.rs` has the kinds
//! of certificate that only OpenSSL can make.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

use super::*;

struct Certified {
    params: CertificateParams,
    key: KeyPair,
    pem: String,
}

/// Makes a certificate that ends when `end_year` begins. Any name but that of a node gives an authority.
fn certify(name: &str, end_year: i32, issuer: Option<&Certified>) -> Certified {
    let mut params = CertificateParams::new(["127.0.0.1".to_string()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_after = date_time_ymd(end_year, 1, 1);
    if name != NODE.common_name {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }

    let key = KeyPair::generate().unwrap();
    let certificate = match issuer {
        Some(issuer) => params.signed_by(&key, &Issuer::from_params(&issuer.params, &issuer.key)),
        None => params.self_signed(&key),
    };
    Certified { pem: certificate.unwrap().pem(), params, key }
}

fn setup_with(roots: &[&str], chain: &[&Certified]) -> TlsSetup {
    let setup = TlsSetup::new();
    let chain_pem: String = chain.iter().map(|certified| &certified.pem[..]).collect();
    std::fs::write(setup.certs.ca(), roots.concat()).unwrap();
    std::fs::write(setup.certs.cert("node"), chain_pem).unwrap();
    std::fs::write(setup.certs.key("node"), chain[0].key.serialize_pem()).unwrap();
    setup
}

#[track_caller]
fn assert_authority_ends(setup: &TlsSetup, year: i32) {
    let validity = setup.open().unwrap().dialer().validity().unwrap();
    assert_eq!(validity.authority.expiry_s as i64, date_time_ymd(year, 1, 1).unix_timestamp());
}

#[test]
fn only_the_chain_in_use_is_judged() {
    let root = certify("root", 2300, None);
    let intermediate = certify("intermediate", 2200, Some(&root));
    let node = certify(NODE.common_name, 2100, Some(&root));
    let retired = certify("retired", 2001, None);
    let same_name = certify("root", 2400, None);
    let mut before_renewal = root.params.clone();
    before_renewal.not_after = date_time_ymd(2001, 1, 1);
    let before_renewal = before_renewal.self_signed(&root.key).unwrap().pem();
    let malformed = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let bundle = [malformed, &retired.pem, &same_name.pem, &root.pem, &before_renewal];

    assert_authority_ends(&setup_with(&bundle, &[&node]), 2300);
    assert_authority_ends(&setup_with(&bundle, &[&node, &retired, &intermediate]), 2300);
    assert_authority_ends(&setup_with(&[&before_renewal], &[&node]), 2001);

    let below = certify(NODE.common_name, 2100, Some(&intermediate));
    assert_authority_ends(&setup_with(&bundle, &[&below, &intermediate, &root]), 2200);
}

#[tokio::test]
async fn an_expired_root_of_the_bundle_is_not_trusted() {
    let root = certify("root", 2300, None);
    let retired = certify("retired", 2001, None);
    let bundle = [&root.pem[..], &retired.pem];
    let setup = setup_with(&bundle, &[&certify(NODE.common_name, 2100, Some(&root))]);
    let untrusted = setup_with(&bundle, &[&certify(NODE.common_name, 2100, Some(&retired))]);

    let mut port = setup.port().await;
    port.pair(&setup.dialer("node")).await;
    port.assert_refuses(&untrusted.dialer("node")).await;

    let trust = port.security.0.credentials.as_ref().unwrap().current();
    assert!(!trust.is_outdated(now_s()));
    assert!(trust.is_outdated(u64::MAX));
}

#[test]
fn an_error_names_the_certificate_whose_dates_are_wrong() {
    let root = certify("root", 2300, None);
    let intermediate = certify("issuing", 2001, Some(&root));
    let setup = setup_with(
        &[&root.pem],
        &[&certify(NODE.common_name, 2100, Some(&intermediate)), &intermediate],
    );
    let error = setup.open().err().unwrap().to_string();
    assert!(error.contains("\"CN=issuing\" has expired, on Jan"), "{error}");

    let setup = TlsSetup::new();
    let early = CertSubject {
        valid_s: 2 * now_s()..3 * now_s(),
        hosts: vec!["a".into()],
        ..CertSubject::client(NODE.common_name, 1)
    };
    setup.authority.issue(NODE.file_stem, &early).unwrap();
    for error in [setup.open().err(), setup.dialer("node").check_certificate().err()] {
        assert!(error.unwrap().to_string().contains("is not valid yet, only from"));
    }
}

#[tokio::test]
async fn a_dialer_without_a_certificate_still_checks_the_server() {
    let setup = TlsSetup::new();
    let mut port = setup.port().await;
    for (trusted, words) in
        [(&setup, "none was given"), (&TlsSetup::new(), "the server is not trusted")]
    {
        let dialer = Dialer::with_authority(trusted.certs.ca()).unwrap();
        port.assert_refuses(&dialer).await;
        assert!(dialer.recent_refusals()[&port.address].contains(words));
    }
}
