//! Patterns of names: what they match, and that they add no rights by accident.

use super::rights::limit;
use super::*;
use crate::patterns::Pattern;
use crate::roles::{CertNames, Roles};

#[test]
fn a_pattern_matches_one_label_or_whole_path_segments() {
    let cases: [(&str, &[&str], &[&str]); 3] = [
        (
            "*.db.example",
            &["a.db.example", "A-1.DB.example"],
            &[
                "db.example",
                ".db.example",
                "a.b.db.example",
                "a.db.example.org",
                "adb.example",
                "me@a.db.example",
                "https://x/a.db.example",
            ],
        ),
        ("db-*.example", &["db-1.example"], &["web-1.example", "*.example", "dé.example"]),
        (
            "spiffe://x/db/*",
            &["spiffe://x/db/a", "spiffe://x/db/a/b"],
            &[
                "spiffe://x/db",
                "spiffe://x/db/",
                "spiffe://x/db2/a",
                "spiffe://x/db/../a",
                "spiffe://x/db/%2e%2e/a",
            ],
        ),
    ];

    for (entry, matching, others) in cases {
        let pattern = Pattern::parse(entry).unwrap();
        let mut names = [matching, others].concat();
        names.retain(|name| pattern.matches(name));
        assert_eq!(names, matching);
    }

    for entry in [
        "*",
        "*.",
        "db*",
        "a.*.example",
        "*.*.example",
        "spiffe://*",
        "spiffe://x*",
        "spiffe://x/*/a",
    ] {
        assert_eq!(Pattern::parse(entry), None, "{entry}");
    }
}

#[test]
fn a_pattern_that_covers_an_entry_with_fewer_rights_is_refused() {
    let setup = TlsSetup::new();

    for (node, client, limited, is_refused) in [
        ("*.db.example", "*.apps.example", "shop", false),
        ("db-*.example", "*.example", "shop", false),
        ("spiffe://x/db/*", "spiffe://x/*", "shop", false),
        ("*", "web", "shop", true),
        ("*.example", "*.example", "shop", true),
        ("*.example", "web-*.example", "shop", true),
        ("*.example", "WEB.Example", "shop", true),
        ("spiffe://x/*", "spiffe://x/apps/*", "shop", true),
        ("*.example", "web", "shop.example", true),
        ("db", "*.example", "shop.example", true),
    ] {
        let config = SecurityConfig {
            node_names: vec![node.into()],
            client_names: vec![client.into()],
            limited_clients: vec![limit(limited, None, "a", "b")],
            ..setup.config.clone()
        };
        assert_eq!(!config.problems().is_empty(), is_refused, "{node} {client} {limited}");
    }
}

#[test]
fn a_second_name_that_matches_a_pattern_adds_no_rights() {
    let config = SecurityConfig {
        node_names: vec!["*.db.example".into(), "spiffe://x/db/*".into()],
        client_names: vec!["spiffe://x/*".into()],
        limited_clients: vec![limit("shop", None, "a", "b")],
        ..Default::default()
    };

    let most_access = |common: &str, alternative: &str| {
        let names =
            CertNames { common: vec![common.into()], alternative: vec![alternative.into()] };
        let roles = Roles::from_names(&names, &config)?;
        [Access::Node, Access::UnlimitedClient, Access::Client]
            .into_iter()
            .find(|access| roles.allows(*access))
    };

    assert_eq!(most_access("a", "a.db.example"), Some(Access::Node));
    assert_eq!(most_access("a", "spiffe://x/db/a"), Some(Access::Node));
    assert_eq!(most_access("shop", "a.db.example"), Some(Access::Client));
    assert_eq!(most_access("a.db.example", "spiffe://x/web"), Some(Access::UnlimitedClient));
    assert_eq!(most_access("etcd:shop:1", "a.db.example"), None);
    assert_eq!(most_access("spiffe://x/db/a", "a"), None);
}

#[test]
fn a_common_name_cannot_claim_the_spiffe_id_of_another() {
    let admin = "spiffe://x/ops/alice".to_string();
    let config = SecurityConfig { admin_names: vec![admin.clone()], ..SecurityConfig::default() };

    for (own_id, has_role) in [("spiffe://x/ops/alice", true), ("spiffe://x/web", false)] {
        let names =
            CertNames { common: vec![admin.clone()], alternative: vec![own_id.to_string()] };
        assert_eq!(Roles::from_names(&names, &config).is_some(), has_role);
    }
}
