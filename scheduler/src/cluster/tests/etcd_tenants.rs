//! The life of etcd's tenants, in the simulated cluster of the placement scripts.

use std::collections::BTreeSet;

use skerry_proto::etcdpb::{Report, Tenant, Usage};
use skerry_proto::pdpb::CheckPolicy;

use super::model::Truth;
use super::world::World;
use super::*;
use crate::cluster::etcd_tenants::{NewEtcdTenant, TENANTS_MAX};
use crate::cluster::placement::control::AdminRequest;
use crate::cluster::placement::scatter::TENANT_SPLIT_REFUSAL;

/// Returns three stores with one region.
fn three_stores() -> World {
    let mut world = World::new();
    let first = parse_region("r9000 c1v1 [,) p9001@s1");
    let founded =
        world.cluster.bootstrap(Some(new_store(1, None, None)), Some(first.clone()), world.now());
    world.take(founded).unwrap();
    for id in 1..=3 {
        world.register(new_store(id, None, None)).unwrap();
    }

    let id = first.region_id();
    let leader = Some(first.peers[0]);
    let report = RegionHeartbeatRequest {
        region: Some(first),
        leader,
        approximate_size: 1,
        ..Default::default()
    };
    world.regions.insert(id, Truth { report, empty: BTreeSet::new() });
    world.all_report();

    for _ in 0..30 {
        world.pass(false);
    }
    world
}

fn world_with(names: &[&str]) -> (World, Vec<Tenant>) {
    let mut world = three_stores();
    world.measure(&[1, 2, 3]).unwrap();
    let tenants = names.iter().map(|name| world.create(name, "").unwrap()).collect();
    world.all_report();
    (world, tenants)
}

impl World {
    /// `fields` are further ones of the request, each after a comma. Leaves the split to the checker.
    fn create(&mut self, name: &str, fields: &str) -> std::result::Result<Tenant, String> {
        let new = serde_json::from_str::<NewEtcdTenant>(&format!(r#"{{"name":"{name}"{fields}}}"#));
        let decision = self.cluster.create_etcd_tenant(new.map_err(|error| error.to_string())?, 7);
        self.take(decision).map_err(|error| error.to_string())
    }

    fn leader_reports(&mut self, tenant: &Tenant, is_deleted: bool) {
        let leader =
            self.cluster.placement.etcd_region(TenantId(tenant.id)).unwrap().leader.unwrap();
        let usage = Some(Usage { is_deleted, ..Usage::default() });
        let report = Report { tenant_id: tenant.id, record: Some(tenant.clone()), usage };
        let of_other = self.cluster.report_etcd_tenants(StoreId::new(9), vec![report.clone()]);
        assert_eq!(of_other, Decision { response: vec![tenant.id], changes: vec![] });
        let decision = self.cluster.report_etcd_tenants(leader.store(), vec![report]);
        self.take(Ok(decision)).unwrap();
    }

    fn delete(&mut self, tenant: &Tenant) {
        self.take(self.cluster.delete_etcd_tenant(&tenant.name)).unwrap();
        self.leader_reports(tenant, false);
        assert!(self.create(&tenant.name, "").unwrap_err().contains("still being deleted"));
        self.leader_reports(tenant, true);
    }

    fn tenants_with_regions(&self) -> Vec<u32> {
        (1..100).filter(|id| self.cluster.placement.etcd_region(TenantId(*id)).is_some()).collect()
    }
}

#[test]
fn each_limit_on_a_new_tenant_applies_independently() {
    let (mut world, _) = world_with(&["taken", &"a".repeat(48)]);

    for name in ["", "A", "a.b", "a:1", "-a", "a-", &"a".repeat(49)] {
        assert!(world.create(name, "").unwrap_err().contains("lowercase"), "{name}");
    }
    assert!(world.create("taken", "").unwrap_err().contains("exists already"));

    for (fields, words) in [
        (r#","quota_bytes":0"#, "32 GiB"),
        (r#","quota_bytes":34359738369"#, "32 GiB"),
        (r#","retention_ms":1,"retention_revisions":1"#, "not both"),
        (r#","retention_ms":999999999999"#, "too long"),
        (r#","progress_notify_interval_ms":99"#, "100 ms"),
        (r#","preferred_id":4294967295"#, "all ids"),
        (r#","quota":1"#, "unknown field"),
    ] {
        assert!(world.create("a", fields).unwrap_err().contains(words), "{fields}");
    }

    assert_eq!(world.create("a", r#","quota_bytes":34359738368,"preferred_id":1"#).unwrap().id, 3);
    let cursor = world.cluster.etcd_tenants_since(None).cursor;
    assert_eq!(world.create("b", r#","preferred_id":7"#).unwrap().id, 7);
    assert_eq!(world.cluster.etcd_tenants_since(cursor).tenants.len(), 1);

    for number in 4..TENANTS_MAX {
        world.create(&format!("t{number}"), "").unwrap();
    }
    assert!(world.create("c", "").unwrap_err().contains("at most 10000"));
    assert_eq!(world.cluster.etcd_tenants_since(cursor).tenants.len(), TENANTS_MAX);
}

#[test]
fn a_tenant_is_neither_split_nor_merged_until_its_data_is_gone() {
    let (mut world, tenants) = world_with(&["a", "b", "c", "d"]);
    let id = world.cluster.placement.etcd_region(TenantId(2)).unwrap().id();
    let now = world.now();
    let halve = AdminRequest::Split { policy: CheckPolicy::Approximate, keys: vec![] };
    assert_eq!(
        world.cluster.placement.add_operator(id, &halve, now).unwrap_err().to_string(),
        TENANT_SPLIT_REFUSAL
    );
    let unused = [TenantId(77).start_key().to_vec().into()];
    assert_eq!(
        world.cluster.placement.split_at(&unused, now).unwrap_err().to_string(),
        TENANT_SPLIT_REFUSAL
    );
    world.take(world.cluster.delete_etcd_tenant("a")).unwrap();
    world.hours(2);
    assert_eq!(world.tenants_with_regions(), [1, 2, 3, 4]);

    for at in [0, 2, 3] {
        world.delete(&tenants[at]);
    }
    world.hours(2);
    world.regions.get_mut(&id).unwrap().report.approximate_size = 1 << 30;
    world.all_report();
    // Before it, behind it, and behind the last id that was used.
    assert_eq!((world.tenants_with_regions(), world.regions.len()), (vec![2], 4));
}

#[test]
fn tenants_spread_over_the_stores() {
    let (mut world, _) = world_with(&[]);
    world.measure(&[4, 5, 6]).unwrap();
    for number in 0..90 {
        world.create(&format!("t{number}"), "").unwrap();
    }
    world.hours(1);
    for held in
        (1..=6).map(|id| world.cluster.placement.region_tree().store_totals(StoreId::new(id)))
    {
        let counts = (held.replicas.len(), held.leaders.len());
        assert!(matches!(counts, (40..=52, 11..=19)), "{counts:?}");
    }
}

#[test]
fn a_scheduler_without_its_records_finds_them_before_it_creates_a_tenant() {
    let (mut world, first) = world_with(&["a"]);
    let mut copy = Storage::new(world.engine.clone()).load().unwrap();
    copy.extend(world.cluster.placement.take_region_changes());
    world.delete(&first[0]);
    let [a, b, c] = ["a", "b", "c"].map(|name| world.create(name, "").unwrap());
    world.all_report();
    world.delete(&c);

    world.cluster = Cluster::restore(world.cluster.id, &Default::default(), copy, world.now());
    let unknown = Err(Error::EtcdTenantsUnknown.to_string());
    assert_eq!(world.create("b", ""), unknown);
    world.hours(2);
    assert_eq!(world.tenants_with_regions(), [1, 2, 3, 4]);
    for (tenant, is_deleted) in [(&a, false), (&first[0], true), (&c, true), (&b, false)] {
        assert_eq!(world.create("b", ""), unknown);
        world.leader_reports(tenant, is_deleted);
    }
    assert_eq!(world.cluster.etcd_tenants().require("a").unwrap(), &a);
    assert_eq!(world.cluster.etcd_tenants_since(None).tenants, [a, b]);
    assert_eq!(world.create("c", "").unwrap().id, 5);
}

#[test]
fn a_tenant_is_replaced_in_one_step_and_only_by_its_loaded_replacement() {
    let (mut world, tenants) = world_with(&["other"]);
    let old = world.create("shop", r#","max_txn_ops":500"#).unwrap();
    let new = world.create("new", r#","needs_load":true,"replaces":2"#).unwrap();
    world.hours(1);

    world.leader_reports(&tenants[0], false);
    for unfit in [&tenants[0], &new] {
        assert!(world.cluster.replace_etcd_tenant("shop", TenantId(unfit.id)).is_err());
    }

    // Until the old tenant has reported, the switch might turn its authentication off.
    world.leader_reports(&new, false);
    assert!(world.cluster.replace_etcd_tenant("shop", TenantId(new.id)).is_err());

    world.leader_reports(&old, false);
    for _ in 0..2 {
        world.take(world.cluster.replace_etcd_tenant("shop", TenantId(new.id))).unwrap();
    }
    assert!(world.cluster.etcd_tenants().get(TenantId(old.id)).unwrap().is_deleted);
    world.leader_reports(&old, true);

    let expected = Tenant { id: new.id, certificate_id: old.id, needs_load: true, ..old };
    assert_eq!(world.cluster.etcd_tenants().require("shop").unwrap(), &expected);
    assert!(world.cluster.etcd_tenants().require("new").is_err());
}
