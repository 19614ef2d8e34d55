//! Runs the golden scripts of `scripts/majority`. The simulator carries such plans out, under faults.
//!
//! * `stores ID...` names the stores that are left, and forgets all replicas.
//! * `replica store=1 region=7 keys="a..m" version=3 conf=5 peers="1,2,3l"` lists one. A peer is named by its store,
//!   with `l`, `i` or `d` for a learner, incoming or demoting voter. Further arguments: `log=TERM,INDEX`, `state=...`,
//!   `leads=true`, `frozen_for=REGION`.
//! * `plan` prints the orders of the next stage; `plan empty` also fills holes.

use std::error::Error;
use std::fmt::Write as _;

use goldenscript::{Argument, Command, Context, Runner};
use skerry_proto::mergepb::Step;
use skerry_proto::mergepb::step::Kind;

use super::*;

type Outcome<T> = Result<T, Box<dyn Error>>;

#[derive(Default)]
struct Stores(Vec<Inventory>);

impl Runner for Stores {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Outcome<String> {
        match command.name.as_str() {
            "stores" => {
                let store = |id| Inventory { store_id: id, replicas: Vec::new() };
                self.0 = command
                    .args
                    .iter()
                    .map(|it| it.to_string().parse().map(store))
                    .collect::<Result<_, _>>()?;
                Ok(String::new())
            }
            "replica" => self.add(command).map(|()| String::new()),
            "plan" => self.plan(!command.args.is_empty()),
            other => Err(format!("no command is called {other}").into()),
        }
    }
}

impl Stores {
    fn add(&mut self, command: &Command) -> Outcome<()> {
        let text = |name: &str, default: &'static str| {
            let value = command.args.iter().find_map(|argument| match argument {
                Argument::KeyValue(key, value) if key == name => Some(value.as_str()),
                _ => None,
            });
            value.unwrap_or(default)
        };
        let (store, id): (u64, u64) = (text("store", "").parse()?, text("region", "").parse()?);
        let peer = |name: &str| -> Outcome<Peer> {
            let store_id = name.trim_end_matches(char::is_alphabetic).parse()?;
            let role = match name.chars().last() {
                Some('l') => PeerRole::Learner,
                Some('i') => PeerRole::IncomingVoter,
                Some('d') => PeerRole::DemotingVoter,
                _ => PeerRole::Voter,
            };
            Ok(Peer { id: 10 * id + store_id, store_id, role: role.into() })
        };
        let (start, end) = text("keys", "..").split_once("..").ok_or("keys are START..END")?;
        let region = Region {
            id,
            start_key: start.to_string().into(),
            end_key: end.to_string().into(),
            region_epoch: Some(RegionEpoch {
                conf_ver: text("conf", "1").parse()?,
                version: text("version", "1").parse()?,
            }),
            peers: text("peers", "1,2,3").split(',').map(peer).collect::<Outcome<_>>()?,
        };
        let inventory = self.0.iter_mut().find(|it| it.store_id == store).ok_or("no such store")?;
        let target: u64 = text("frozen_for", "0").parse()?;
        let target =
            inventory.replicas.iter().filter_map(|it| it.region.clone()).find(|it| it.id == target);
        let (term, index) = text("log", "6,10").split_once(',').ok_or("a log is TERM,INDEX")?;
        inventory.replicas.push(Replica {
            state: State::from_str_name(&text("state", "whole").to_uppercase())
                .ok_or("no such state")?
                .into(),
            peer: Some(peer(&store.to_string())?),
            region: Some(region),
            last_term: term.parse()?,
            last_index: index.parse()?,
            leads: text("leads", "false").parse()?,
            merge: target.map(|target| Step::new(Kind::Freeze, target)),
            ..Replica::default()
        });
        Ok(())
    }

    fn plan(&self, fills_holes: bool) -> Outcome<String> {
        let (plan, mut text) = (RecoveryPlanner::new(&self.0).plan(), String::new());
        for id in &plan.unstable_regions {
            writeln!(text, "waits for {id}")?;
        }
        let keys = |region: &Region| region.bounds().to_string();
        for (store, order) in plan.orders(fills_holes, 100, 100..) {
            match order.kind.ok_or("an empty order")? {
                order::Kind::Replace(Replacement { replica, successors }) => {
                    let id = replica.and_then(|it| it.region).unwrap_or_default().region_id();
                    match Vec::from_iter(successors.iter().map(keys)).join(" ").as_str() {
                        "" => writeln!(text, "{store} drops {id}")?,
                        ranges => writeln!(text, "{store} rebuilds {ranges} from {id}")?,
                    }
                }
                order::Kind::Create(region) => writeln!(text, "{store} creates {}", keys(&region))?,
                order::Kind::Bury(id) => writeln!(text, "{store} buries region {id}")?,
            }
        }
        Ok(if plan.is_done(fills_holes) {
            format!("done, with {} holes", plan.holes.len())
        } else {
            text
        })
    }
}

#[test]
fn plans() {
    goldenscript::run(&mut Stores::default(), "src/recovery/scripts/majority")
        .expect("the script is there");
}
