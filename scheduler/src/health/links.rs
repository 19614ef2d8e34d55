//! Names the nodes and links that the [link monitors](crate::state::links) have found to be bad, and the nodes
//! that fail their [check](skerry_raftstore::shared::store_check).

use std::collections::BTreeMap;

use super::{Finding, FindingLevel, HealthInputs};
use crate::state::links::{Diagnosis, GEOGRAPHIC_LABEL, Link, LinkFault, LinkMonitor, NodeId};

/// The maximum number of nodes, and of links, that get a finding of their own.
const FINDINGS_MAX: usize = 5;

pub(super) fn findings(inputs: &HealthInputs) -> Vec<Finding> {
    let stores = inputs.stores.iter().map(|summary| &summary.record);
    let names = stores.map(|record| (record.store.id, record.display_name())).collect();
    let HealthInputs { links, member_links, member_monitor, member_names, .. } = inputs;

    let mut findings = describe(links.diagnosis(), links, "store", &names);
    findings.extend(describe(member_links, member_monitor, "scheduler", member_names));
    findings
}

/// Returns the findings about one `kind` of node.
fn describe(
    diagnosis: &Diagnosis,
    monitor: &LinkMonitor,
    kind: &str,
    names: &BTreeMap<NodeId, String>,
) -> Vec<Finding> {
    let name = |id: NodeId| match names.get(&id) {
        Some(name) => format!("{kind} {name}"),
        None => format!("{kind} {id}"),
    };
    let advise = |link: &Link, fault| match monitor.matrix().check_failure(link.ends) {
        Some(reason) => {
            format!("Between {} and {}, {reason}.", name(link.ends[0]), name(link.ends[1]))
        }
        None => describe_measurement(link, fault, name),
    };

    let mut findings = Vec::new();
    for (node, links) in &diagnosis.bad_nodes {
        let Some((link, fault)) = links.iter().max_by_key(|(_, fault)| *fault) else { continue };
        let title = format!("The network of {} is {}", name(*node), fault.name());
        let advice = format!("{} of its links are bad. {}", links.len(), advise(link, *fault));
        // Unlike with one slow link, there is no way around it: its replicas lag, and its clients wait.
        findings.push(Finding::new(FindingLevel::Fault, title, advice).with_subject(name(*node)));
    }
    findings.truncate(FINDINGS_MAX);

    let mut links: Vec<_> = diagnosis.other_links.iter().collect();
    // Outages come first, so that the limit cannot leave only warnings and a healthy verdict.
    links.sort_by_key(|(_, fault)| level(*fault));
    for (link, fault) in links.into_iter().take(FINDINGS_MAX) {
        let [one, other] = link.ends.map(name);
        let subject = format!("The link between {one} and {other}");
        let title = format!("{subject} is {}", fault.name());
        let finding = Finding::new(level(*fault), title, advise(link, *fault));
        findings.push(finding.with_subject(subject));
    }

    if findings.len() < diagnosis.bad_nodes.len() + diagnosis.other_links.len() {
        let advice = format!(
            "{} links are bad in all. Look for a switch, rack or zone that they share.",
            diagnosis.faults().len()
        );
        findings.push(Finding::warning(format!("More links between {kind}s are bad"), advice));
    }

    for (node, check) in monitor.failed_checks().iter().take(FINDINGS_MAX) {
        let cause = match &check.reason {
            Some(reason) => format!("Its peers find that {reason}."),
            None => "It has begun to pass its checks again.".to_string(),
        };
        let effect =
            if check.is_evicted { " It gives up its leaders until it passes." } else { "" };
        let title = format!("The check of {} fails", name(*node));
        findings.push(Finding::fault(title, format!("{cause}{effect}")));
    }
    findings
}

fn level(fault: LinkFault) -> FindingLevel {
    if fault.is_outage() { FindingLevel::Fault } else { FindingLevel::Warning }
}

/// Describes what was measured on a link, and what to check.
fn describe_measurement(link: &Link, fault: LinkFault, name: impl Fn(NodeId) -> String) -> String {
    let [one, other] = link.ends.map(name);
    match fault {
        LinkFault::Lossy => format!(
            "Between {one} and {other}, {}% of round trips are late. Check for packet loss, congestion and CPU \
             throttling.",
            link.late_percent
        ),
        LinkFault::Slow => format!(
            "A round trip between {one} and {other} takes {} ms, far longer than others. Check the network. If the \
             distance is intended, give the stores of each site their own value of the label `{GEOGRAPHIC_LABEL}`.",
            link.round_trip.unwrap_or_default().as_millis()
        ),
        LinkFault::OneWay { unheard } => {
            let (sender, receiver) =
                if unheard == link.ends[0] { (one, other) } else { (other, one) };
            format!(
                "Nothing from {sender} reaches {receiver}, although both are running. Check firewalls, the \
                 receiver's advertised address and the sender's log."
            )
        }
        LinkFault::Broken => format!(
            "Nothing passes between {one} and {other}, although both are running. Check routes and firewalls."
        ),
    }
}
