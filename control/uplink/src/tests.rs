//! Runs the fallback against a model of NetworkManager, of a LAN and of a camera's cable.

use super::*;
use crate::keyfile::{Addressing, Medium};
use skep_model::random::Random;
use std::net::Ipv4Addr;

const MINUTE_MS: u64 = 60_000;
const TICK_MS: u64 = 15_000;
/// The third byte of the static profile's subnet.
const HOME: u8 = 1;
const OTHER: u8 = 2;

fn router(subnet: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, subnet, 1)
}

fn dhcp(name: &str, priority: i32) -> Candidate {
    Candidate {
        uuid: name.to_owned(),
        name: name.to_owned(),
        priority,
        is_skeps: priority > 0,
        needs_adapter: priority > 0,
        ..Candidate::stand_in()
    }
}

fn fixed(gateway: Option<Ipv4Addr>) -> Candidate {
    let address = "192.168.1.21/24".parse().unwrap();
    Candidate {
        addressing: Addressing::Static { address, gateway },
        ..dhcp("cable", 50)
    }
}

fn wifi(name: &str, ssid: &str, priority: i32) -> Candidate {
    Candidate {
        medium: Medium::Wifi,
        ssid: ssid.to_owned(),
        needs_adapter: false,
        ..dhcp(name, priority)
    }
}

/// What the links are connected to.
#[derive(Default)]
struct Lan {
    /// The adapter that is on the LAN. Any other has a camera.
    device: String,
    /// Its router's subnet, unless that is off.
    subnet: Option<u8>,
    is_address_taken: bool,
    /// The Wi-Fi profiles that are in range, those with the right password, and those whose router is off.
    in_range: Vec<&'static str>,
    admitted: Vec<&'static str>,
    without_router: Vec<&'static str>,
}

impl Probe for Lan {
    fn is_taken(&mut self, _: &str, _: Ipv4Addr) -> bool {
        self.is_address_taken
    }

    fn responds(&mut self, device: &str, _: Ipv4Addr, gateway: Ipv4Addr) -> bool {
        self.offered_router(device) == Some(gateway)
    }

    fn offered_router(&mut self, device: &str) -> Option<Ipv4Addr> {
        self.subnet.filter(|_| device == self.device).map(router)
    }

    fn has_ipv6_router(&mut self, _: &str) -> bool {
        false
    }

    fn sees(&mut self, _: &str, uuid: &str) -> bool {
        self.in_range.contains(&uuid)
    }
}

struct Board {
    lan: Lan,
    survey: Survey,
    fallback: Fallback,
    random: Random,
    now_ms: u64,
    next_look_ms: u64,
    last_seen: Vec<bool>,
    steps: usize,
}

impl Board {
    fn new(seed: u16, profiles: Vec<Candidate>, subnet: Option<u8>) -> Self {
        let mut bytes = [0; 32];
        bytes[..2].copy_from_slice(&seed.to_le_bytes());
        Self {
            lan: Lan {
                subnet,
                ..Lan::default()
            },
            survey: Survey {
                profiles,
                ..Survey::default()
            },
            fallback: Fallback::default(),
            random: Random::new(bytes),
            now_ms: 0,
            next_look_ms: 0,
            last_seen: Vec::new(),
            steps: 0,
        }
    }

    /// The first adapter is on the LAN. Their names, and which has a carrier first, are chance.
    fn boot(&mut self, adapters: &[&str]) {
        self.fallback = Fallback::default();
        self.next_look_ms = 0;
        self.survey
            .profiles
            .retain(|profile| profile.priority > STAND_IN_PRIORITY);
        self.survey.adapters = adapters.iter().map(ToString::to_string).collect();
        let medium = self.survey.profiles[0].medium;
        let shift = self.random.below(adapters.len());
        let links = adapters.iter().enumerate().map(|(index, adapter)| Link {
            device: format!("eth{}", (index + shift) % adapters.len()),
            medium,
            adapter: adapter.to_string(),
            profile: String::new(),
            is_connecting: false,
            available: vec!["imager".to_owned()],
            gateway: None,
            works: false,
        });
        self.survey.links = links.collect();
        self.lan.device = self.survey.links[0].device.clone();
        self.survey.links.sort_by_key(|link| link.device.clone());
        for index in 0..adapters.len() {
            self.autoconnect(index);
        }
    }

    /// NetworkManager tries once, and only the first profile that fits.
    fn autoconnect(&mut self, index: usize) {
        let link = &self.survey.links[index];
        let fitting = self.survey.profiles.iter().filter(|profile| {
            (profile.adapter.is_empty() || profile.adapter == link.adapter)
                && self.survey.link_of(profile).is_none()
        });
        if let Some(first) = fitting.max_by_key(|profile| profile.priority).cloned() {
            self.activate(index, &first);
        }
    }

    fn activate(&mut self, index: usize, profile: &Candidate) {
        for (own, link) in self.survey.links.iter_mut().enumerate() {
            if own == index || link.profile == profile.uuid {
                link.profile.clear();
                link.gateway = None;
            }
        }
        let link = &mut self.survey.links[index];
        let gateway = match profile.addressing {
            Addressing::Static { gateway, .. } => gateway,
            _ if profile.medium == Medium::Wifi && !self.lan.admitted.contains(&&*profile.uuid) => {
                return;
            }
            _ => match self.lan.offered_router(&link.device) {
                None => return,
                offered => offered,
            },
        };
        link.profile = profile.uuid.clone();
        link.gateway = gateway.map(Into::into);
    }

    fn look(&mut self) {
        for link in &mut self.survey.links {
            let router = self.lan.offered_router(&link.device).map(Into::into);
            link.works = router.is_some()
                && link.gateway == router
                && !self.lan.without_router.contains(&&*link.profile);
        }
        let seen: Vec<_> = self.survey.links.iter().map(|link| link.works).collect();
        if std::mem::replace(&mut self.last_seen, seen) == self.last_seen
            && self.now_ms < self.next_look_ms
        {
            return;
        }
        let proven: Vec<_> = self.survey.proven_links().into_iter().cloned().collect();
        for link in proven {
            let mut profiles = self.survey.profiles.iter_mut();
            profiles
                .find(|profile| profile.uuid == link.profile)
                .unwrap()
                .adapter = link.adapter;
        }
        let step = self
            .fallback
            .decide(self.now_ms, &self.survey, &mut self.lan);
        self.next_look_ms = self.now_ms + self.fallback.rest_ms(&self.survey);
        if let Some(Step { link, mut profile }) = step {
            if profile.uuid.is_empty() {
                profile.uuid = format!("stand-in {}", link.device);
                self.survey.profiles.push(profile.clone());
            }
            let index = self
                .survey
                .links
                .iter()
                .position(|own| *own == link)
                .unwrap();
            self.survey.links[index]
                .available
                .push(profile.uuid.clone());
            self.activate(index, &profile);
            self.steps += 1;
            self.next_look_ms = 0;
        }
    }

    /// Returns the profile on the LAN afterwards.
    fn run(&mut self, duration_ms: u64) -> &str {
        for _ in 0..duration_ms / TICK_MS {
            self.now_ms += TICK_MS;
            self.look();
        }
        &self.link().profile
    }

    fn link(&self) -> &Link {
        let mut links = self.survey.links.iter();
        links.find(|link| link.device == self.lan.device).unwrap()
    }

    fn warnings(&self) -> String {
        self.fallback.warnings(self.now_ms, &self.survey).concat()
    }
}

#[test]
fn a_board_answers_within_five_minutes_whenever_a_profile_could_work() {
    for seed in 0..500 {
        let mut board = Board::new(seed, vec![fixed(Some(router(HOME)))], Some(HOME));
        let mut adapters = vec!["first board"];
        board.boot(&adapters);
        board.run(MINUTE_MS);
        for step in 0..30 {
            match board.random.below(8) {
                0 => board.lan.subnet = None,
                1 => board.lan.subnet = Some(HOME),
                2 => board.lan.subnet = Some(OTHER),
                3 if adapters.len() == 1 => adapters.push("camera"),
                3 => adapters.truncate(1),
                4 => adapters[0] = ["first board", "second board"][board.random.below(2)],
                5 => {
                    let added = [dhcp("fallback", 10), dhcp("imager", 0)];
                    let added = added[board.random.below(2)].clone();
                    if board
                        .survey
                        .profiles
                        .iter()
                        .all(|own| own.uuid != added.uuid)
                    {
                        board.survey.profiles.push(added);
                    }
                }
                _ => board.boot(&adapters),
            }
            if board.survey.adapters != adapters {
                board.boot(&adapters);
            }
            if board.random.below(2) == 0 {
                let ticks = board.random.below(12) as u64;
                board.run(ticks * TICK_MS);
                continue;
            }
            let context = format!("seed {seed}, step {step}");
            // That leaves a minute for the boot and the activation.
            board.run(4 * MINUTE_MS);
            assert_eq!(board.link().works, board.lan.subnet.is_some(), "{context}");
            board.run(16 * MINUTE_MS);
            let home = &board.survey.profiles[0].adapter;
            assert_ne!(home, "camera", "{context}");
            let is_placed = home == adapters[0] || adapters.len() == 1;
            if board.lan.subnet == Some(HOME) || board.lan.subnet.is_none() && is_placed {
                assert_eq!(board.link().profile, "cable", "{context}");
            }
            let steps = board.steps;
            board.run(20 * MINUTE_MS);
            assert_eq!(board.steps, steps, "{context}: the board flaps");
        }
    }
}

#[test]
fn a_static_address_is_left_only_for_a_router_that_responds() {
    for (gateway, subnet, has_company, stays) in [
        (Some(router(HOME)), None, false, true),
        (Some(router(HOME)), Some(OTHER), true, true),
        (Some(router(HOME)), Some(OTHER), false, false),
        (None, None, false, true),
        (None, Some(HOME), false, true),
        (None, Some(OTHER), true, true),
        (None, Some(OTHER), false, false),
    ] {
        let mut board = Board::new(0, vec![fixed(gateway), dhcp("fallback", 10)], subnet);
        board.survey.has_company = has_company;
        board.boot(&["board"]);
        board.run(2 * MINUTE_MS);
        assert_eq!(board.steps, 0);
        board.run(60 * MINUTE_MS);
        assert_eq!(
            board.steps,
            usize::from(!stays),
            "{gateway:?} {subnet:?} {has_company}"
        );
    }
}

#[test]
fn a_board_does_not_return_to_an_address_that_is_taken_and_says_so() {
    let mut board = Board::new(0, vec![fixed(Some(router(HOME))), dhcp("imager", 0)], None);
    board.boot(&["board"]);
    board.run(5 * MINUTE_MS);
    assert!(board.warnings().contains("192.168.1.1 of profile cable"));
    board.lan.subnet = Some(OTHER);
    assert_eq!(board.run(MINUTE_MS), "imager");
    board.lan.subnet = Some(HOME);
    board.lan.is_address_taken = true;
    assert_eq!(board.run(10 * MINUTE_MS), "imager");
    assert!(board.warnings().contains("fallen back to profile imager"));
    board.lan.is_address_taken = false;
    assert_eq!(board.run(MINUTE_MS), "cable");
    assert_eq!(board.warnings(), "");
}

#[test]
fn a_radio_finds_the_profile_that_works_and_then_mostly_stays() {
    let all = ["home", "next", "phone"];
    let cases: [(&[&str], &[&str], &str, usize); 5] = [
        (&all, &[], "home", 0),
        (&["next", "phone"], &[], "next", 0),
        // The password for the preferred network may have become right again.
        (&["phone"], &[], "phone", 30),
        (&["home", "phone"], &["home"], "phone", 30),
        (&["next"], &["next"], "next", usize::MAX),
    ];
    for (admitted, without_router, expected, steps_max) in cases {
        let profiles = vec![
            wifi("home", "Home", 50),
            wifi("next", "Home", 49),
            wifi("phone", "Phone", 10),
        ];
        let mut board = Board::new(0, profiles, Some(HOME));
        board.lan.in_range = all.to_vec();
        board.lan.admitted = admitted.to_vec();
        board.lan.without_router = without_router.to_vec();
        board.boot(&["radio"]);
        let minutes = (0..4).filter(|_| board.run(MINUTE_MS) == expected).count();
        assert!(minutes > 0, "{admitted:?}");
        board.steps = 0;
        let minutes = (0..1440)
            .filter(|_| board.run(MINUTE_MS) == expected)
            .count();
        assert!(board.steps <= steps_max, "{admitted:?}: {}", board.steps);
        assert!(
            minutes > 1400 || steps_max == usize::MAX,
            "{admitted:?}: {minutes}"
        );
    }
}

#[test]
fn a_new_profile_is_tried_on_the_cable_that_it_is_for() {
    let camera = Addressing::Static {
        address: "10.9.0.1/24".parse().unwrap(),
        gateway: None,
    };
    for seed in 0..4 {
        let mut board = Board::new(seed, vec![dhcp("imager", 0)], Some(HOME));
        board.boot(&["board", "camera"]);
        board.run(MINUTE_MS);
        for (addressing, adapter) in [
            (Addressing::Dhcp, "board"),
            (fixed(Some(router(HOME))).addressing, "board"),
            (fixed(Some(router(OTHER))).addressing, "board"),
            (fixed(None).addressing, "board"),
            (camera, "camera"),
        ] {
            let link = board.survey.cable_for("new", addressing).unwrap();
            assert_eq!(link.adapter, adapter, "{addressing:?}");
        }
    }
}
