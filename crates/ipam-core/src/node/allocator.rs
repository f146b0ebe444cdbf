// SPDX-License-Identifier: Apache-2.0
//! The allocator's operations. Each one decides on a record, journals it and then applies it.

mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use super::blocks::{BlockState, Capacity, NodeBlock, Slot};
use super::demand::Demand;
use super::error::Error;
use super::record::{Allocation, Attachment, Expiry, Journal, Record};
use super::state::{Random, State};
use crate::resource::{DEFAULT_POOL, is_subdomain};
use crate::selection::PoolChoice;
use crate::{Family, Mode, PerFamily, to_number};

/// The allocator's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// Decides the demand formula and the texts.
    pub mode: Mode,
    /// The enabled families.
    pub families: PerFamily<bool>,
    /// The pool of the node's own addresses, and of requests whose pool name is empty.
    pub default_pool: String,
    /// By pool: how many free addresses of each family the node keeps.
    pub pre_allocation: BTreeMap<String, u64>,
    /// How long an address stays allocated without a confirmation.
    pub expiry: Duration,
    /// How long a failed allocation counts towards the demand.
    pub pending_ttl: Duration,
    /// A random number that differs with each start.
    pub seed: u64,
}

impl Config {
    /// Cilium's defaults, and the seed 0.
    pub fn new(mode: Mode) -> Self {
        Self {
            mode,
            families: PerFamily {
                ipv4: true,
                ipv6: false,
            },
            default_pool: DEFAULT_POOL.into(),
            pre_allocation: BTreeMap::from([(DEFAULT_POOL.into(), 8)]),
            expiry: Duration::from_mins(10),
            pending_ttl: Duration::from_mins(5),
            seed: 0,
        }
    }
}

/// A request for one address per family.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// `<namespace>/<pod>`, or any other name.
    pub owner: String,
    /// The pod's UID, if known.
    pub pod_uid: String,
    /// The pool of each family that is wanted.
    pub pools: PerFamily<Option<PoolChoice>>,
    /// Makes the request repeatable, and the addresses subject to CNI DEL and GC.
    pub attachment: Option<Attachment>,
    /// Whether the addresses are released unless they are confirmed in time.
    pub expires: bool,
}

/// Assigns the addresses of one node. Times are durations since boot.
#[derive(Debug)]
pub struct Allocator {
    config: Config,
    state: State,
    demand: Demand,
    random: Random,
}

impl Allocator {
    /// The allocator that a journal describes, with its allocations, timers and last capacity.
    pub fn restore(config: Config, records: impl IntoIterator<Item = Record>) -> Self {
        let (mut state, mut random) = (State::default(), Random(config.seed));
        for mut record in records {
            if let Record::Allocated(allocations) = &mut record {
                allocations
                    .iter_mut()
                    .for_each(|allocation| allocation.restored = !allocation.reserved);
            }
            state.apply(record, &mut random);
        }
        Self {
            demand: Demand::new(config.mode, config.families, config.pre_allocation.clone()),
            config,
            state,
            random,
        }
    }

    /// Records that can replace the whole journal.
    pub fn snapshot(&self) -> Vec<Record> {
        let allocations = self
            .allocations()
            .map(|allocation| Record::Allocated(vec![allocation.clone()]));
        allocations
            .chain([Record::Blocks(self.state.blocks.entries())])
            .collect()
    }

    fn commit(&mut self, record: Record, journal: &mut dyn Journal) -> Result<(), Error> {
        journal.append(&record).map_err(Error::Journal)?;
        if let Record::Allocated(allocations) = &record {
            allocations.iter().for_each(|new| {
                self.demand
                    .remove_pending(&new.pool, new.family(), &new.owner)
            });
        }
        self.state.apply(record, &mut self.random);
        Ok(())
    }

    fn store(
        &mut self,
        allocations: Vec<Allocation>,
        journal: &mut dyn Journal,
    ) -> Result<Vec<Allocation>, Error> {
        if allocations
            .iter()
            .any(|allocation| self.get(allocation.ip) != Some(allocation))
        {
            self.commit(Record::Allocated(allocations.clone()), journal)?;
        }
        Ok(allocations)
    }

    fn remove(
        &mut self,
        allocations: Vec<Allocation>,
        journal: &mut dyn Journal,
    ) -> Result<Vec<Allocation>, Error> {
        if !allocations.is_empty() {
            self.commit(
                Record::Released(allocations.iter().map(|allocation| allocation.ip).collect()),
                journal,
            )?;
        }
        Ok(allocations)
    }

    /// Follows what the cluster lists for the node, and returns warnings. A version that is older than an earlier
    /// one must not be passed: it can list a block that another node has by now.
    pub fn set_capacity(
        &mut self,
        capacity: Capacity,
        journal: &mut dyn Journal,
    ) -> Result<Vec<String>, Error> {
        let mut warnings = Vec::new();
        if let Some(entries) = self
            .state
            .blocks
            .follow(capacity, self.config.mode, &mut warnings)
        {
            self.commit(Record::Blocks(entries), journal)?;
        }
        Ok(warnings)
    }

    /// Allocates an address of every wanted family, IPv4 first, or none at all. An attachment that has addresses
    /// keeps them, and its timers start again.
    pub fn allocate(
        &mut self,
        request: Request,
        now: Duration,
        journal: &mut dyn Journal,
    ) -> Result<Vec<Allocation>, Error> {
        let deadline = request
            .expires
            .then(|| now.saturating_add(self.config.expiry));
        let mut allocations = request
            .attachment
            .as_ref()
            .map(|key| owned(self.attachment(key)))
            .unwrap_or_default();
        if !allocations.is_empty() {
            for allocation in &mut allocations {
                allocation.expiry = allocation
                    .expiry
                    .take()
                    .zip(deadline)
                    .map(|(old, deadline)| Expiry { deadline, ..old });
            }
            return self.store(allocations, journal);
        }
        let mut wanted = Vec::new();
        for family in Family::ALL {
            if let Some(choice) = &request.pools[family] {
                wanted.push((
                    family,
                    self.pool_name(&choice.name, family)?,
                    choice.skip_masquerade,
                ));
            }
        }
        for (family, pool, skip_masquerade) in &wanted {
            let next = self.next(pool, *family, &request.owner).inspect_err(|_| {
                // The other family counts too, or its block could be released before the retry.
                let until = Some(now.saturating_add(self.config.pending_ttl));
                wanted.iter().for_each(|(family, pool, _)| {
                    self.demand
                        .add_pending(pool, *family, &request.owner, until)
                });
            })?;
            allocations.push(Allocation {
                pod_uid: request.pod_uid.clone(),
                attachment: request.attachment.clone(),
                expiry: deadline.map(|deadline| Expiry {
                    uuid: self.random.uuid(),
                    deadline,
                }),
                skip_masquerade: *skip_masquerade,
                ..next
            });
        }
        self.store(allocations, journal)
    }

    fn pool_name(&self, name: &str, family: Family) -> Result<String, Error> {
        match name {
            _ if !self.config.families[family] => Err(Error::FamilyDisabled(family)),
            "" => Ok(self.config.default_pool.clone()),
            name if is_subdomain(name) => Ok(name.into()),
            name => Err(Error::PoolName(name.chars().take(253).collect())),
        }
    }

    fn next(&self, pool: &str, family: Family, owner: &str) -> Result<Allocation, Error> {
        let mode = self.config.mode;
        match self.state.blocks.next(pool, family) {
            Some((ip, block)) => Ok(Allocation::new(ip, pool, block, owner)),
            None if self.state.blocks.of_pool(pool, family).any(Slot::is_open)
                || mode != Mode::MultiPool && pool == self.config.default_pool =>
            {
                Err(Error::Exhausted {
                    mode,
                    pool: pool.into(),
                    family,
                })
            }
            None => Err(Error::PoolUnavailable {
                pool: pool.into(),
                family,
            }),
        }
    }

    fn specific(
        &self,
        ip: IpAddr,
        owner: &str,
        pool: &str,
        is_usable: fn(&Slot) -> bool,
    ) -> Result<Allocation, Error> {
        let pool = self.pool_name(pool, Family::of(ip))?;
        self.check_unowned(ip)?;
        match self.state.blocks.containing(ip) {
            Some(slot)
                if is_usable(slot)
                    && slot.entry.pool == pool
                    && slot.free.contains(to_number(ip)) =>
            {
                Ok(Allocation::new(ip, &pool, slot.entry.block.cidr, owner))
            }
            _ => Err(Error::OutOfRange { ip, pool }),
        }
    }

    fn check_unowned(&self, ip: IpAddr) -> Result<(), Error> {
        match (self.get(ip), self.state.excluded.get(&ip)) {
            (Some(allocation), _) => Err(Error::InUse {
                ip,
                owner: allocation.owner.clone(),
            }),
            (None, Some(owner)) => Err(Error::Excluded {
                ip,
                owner: owner.clone(),
            }),
            (None, None) => Ok(()),
        }
    }

    /// Allocates a specific address, without a timer.
    pub fn allocate_ip(
        &mut self,
        ip: IpAddr,
        owner: &str,
        pool: &str,
        journal: &mut dyn Journal,
    ) -> Result<Allocation, Error> {
        let allocation = self.specific(ip, owner, pool, Slot::is_open)?;
        self.commit(Record::Allocated(vec![allocation.clone()]), journal)
            .map(|()| allocation)
    }

    /// Records the address of a running pod that the journal does not have, even if it is in none of the node's blocks.
    pub fn adopt(
        &mut self,
        ip: IpAddr,
        owner: &str,
        pod_uid: &str,
        journal: &mut dyn Journal,
    ) -> Result<Allocation, Error> {
        self.check_unowned(ip)?;
        let (pool, block) = match self.state.blocks.containing(ip) {
            Some(slot) => (&slot.entry.pool, slot.entry.block.cidr),
            None => (&self.config.default_pool, ip.into()),
        };
        let allocation = Allocation {
            pod_uid: pod_uid.into(),
            restored: true,
            ..Allocation::new(ip, pool, block, owner)
        };
        self.commit(Record::Allocated(vec![allocation.clone()]), journal)
            .map(|()| allocation)
    }

    /// The node's own address for a purpose such as `router`: the one that it has, else `preferred` if that is
    /// free, else the next one of the default pool.
    pub fn reserve(
        &mut self,
        owner: &str,
        family: Family,
        preferred: Option<IpAddr>,
        journal: &mut dyn Journal,
    ) -> Result<IpAddr, Error> {
        if let Some(allocation) = self
            .reserved(owner)
            .find(|allocation| allocation.family() == family)
        {
            return Ok(allocation.ip);
        }
        let pool = self.pool_name("", family)?;
        let preferred = preferred
            .filter(|&ip| Family::of(ip) == family)
            .and_then(|ip| self.specific(ip, owner, "", Slot::is_owned).ok());
        let next = preferred.map_or_else(|| self.next(&pool, family, owner), Ok);
        let allocation =
            next.inspect_err(|_| self.demand.add_pending(&pool, family, owner, None))?;
        let ip = allocation.ip;
        self.commit(
            Record::Allocated(vec![Allocation {
                reserved: true,
                ..allocation
            }]),
            journal,
        )
        .map(|()| ip)
    }

    fn reserved(&self, owner: &str) -> impl Iterator<Item = &Allocation> {
        self.allocations()
            .filter(move |allocation| allocation.reserved && allocation.owner == owner)
    }

    /// Releases the addresses that [`Allocator::reserve`] returned for an owner.
    pub fn unreserve(
        &mut self,
        owner: &str,
        journal: &mut dyn Journal,
    ) -> Result<Vec<Allocation>, Error> {
        self.remove(owned(self.reserved(owner)), journal)
    }

    /// Keeps an address from being assigned, until the agent restarts. A present owner keeps it.
    pub fn exclude(&mut self, ip: IpAddr, owner: &str) {
        self.state.exclude(ip, owner);
    }

    /// Stops the timers of an attachment.
    pub fn confirm(
        &mut self,
        attachment: &Attachment,
        journal: &mut dyn Journal,
    ) -> Result<Vec<Allocation>, Error> {
        let confirmed: Vec<_> = self
            .attachment(attachment)
            .into_iter()
            .map(without_timer)
            .collect();
        if confirmed.is_empty() {
            return Err(Error::UnknownAttachment(attachment.clone()));
        }
        self.store(confirmed, journal)
    }

    /// Stops the timer of an address.
    pub fn confirm_ip(
        &mut self,
        ip: IpAddr,
        uuid: &str,
        journal: &mut dyn Journal,
    ) -> Result<(), Error> {
        match self.get(ip) {
            Some(Allocation {
                expiry: Some(expiry),
                ..
            }) if expiry.uuid != uuid => Err(Error::UuidMismatch),
            Some(allocation) if allocation.expiry.is_some() => self
                .store(vec![without_timer(allocation)], journal)
                .map(drop),
            _ => Err(Error::NoTimer),
        }
    }

    /// Releases an address that belongs to neither the node nor an attachment. Releasing a free address is an error
    /// only in the mode `crd`.
    pub fn release(
        &mut self,
        ip: IpAddr,
        journal: &mut dyn Journal,
    ) -> Result<Option<Allocation>, Error> {
        match self.get(ip) {
            Some(Allocation {
                reserved: true,
                owner,
                ..
            }) => Err(Error::Excluded {
                ip,
                owner: owner.clone(),
            }),
            Some(Allocation {
                attachment: Some(attachment),
                ..
            }) => Err(Error::Attached(attachment.clone())),
            Some(allocation) => Ok(self.remove(vec![allocation.clone()], journal)?.pop()),
            None if !self.config.families[Family::of(ip)] => {
                Err(Error::FamilyDisabled(Family::of(ip)))
            }
            None if self.config.mode == Mode::Crd => {
                self.check_unowned(ip).and(Err(Error::NotAllocated(ip)))
            }
            None => self.check_unowned(ip).map(|()| None),
        }
    }

    /// Releases the addresses of an attachment, if it has any.
    pub fn detach(
        &mut self,
        attachment: &Attachment,
        journal: &mut dyn Journal,
    ) -> Result<Vec<Allocation>, Error> {
        self.remove(owned(self.attachment(attachment)), journal)
    }

    /// The addresses of a network's attachments other than `valid`.
    pub fn stale(&self, network: &str, valid: &[Attachment]) -> Vec<&Allocation> {
        let valid: BTreeSet<_> = valid.iter().collect();
        let stale = self
            .state
            .attachments
            .keys()
            .filter(|key| key.network == network && !valid.contains(key));
        stale.flat_map(|key| self.attachment(key)).collect()
    }

    /// Releases what [`Allocator::stale`] lists.
    pub fn collect(
        &mut self,
        network: &str,
        valid: &[Attachment],
        journal: &mut dyn Journal,
    ) -> Result<Vec<Allocation>, Error> {
        self.remove(owned(self.stale(network, valid)), journal)
    }

    /// The addresses whose timers have run out.
    pub fn expired(&self, now: Duration) -> Vec<&Allocation> {
        self.state
            .deadlines
            .iter()
            .take_while(|(deadline, _)| *deadline <= now)
            .filter_map(|&(_, ip)| self.get(ip))
            .collect()
    }

    /// Releases what [`Allocator::expired`] lists, and forgets old failed allocations.
    pub fn expire(
        &mut self,
        now: Duration,
        journal: &mut dyn Journal,
    ) -> Result<Vec<Allocation>, Error> {
        self.demand.expire(now);
        self.remove(owned(self.expired(now)), journal)
    }

    /// Forgets the failed allocations of an owner that no longer exists. Returns whether there were any.
    pub fn forget_waiting(&mut self, owner: &str) -> bool {
        self.demand.remove_owner(owner)
    }

    /// When [`Allocator::expire`] next has work.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.state
            .deadlines
            .first()
            .map(|&(deadline, _)| deadline)
            .into_iter()
            .chain(self.demand.next_deadline())
            .min()
    }

    /// Closes the unused blocks that drain or exceed the demand, and returns them. [`Allocator::allocated`] then omits them.
    /// They stay closed for as long as they are listed, because a write whose outcome is unknown may still remove them.
    pub fn release_free_blocks(&mut self, journal: &mut dyn Journal) -> Result<Vec<IpNet>, Error> {
        let excess = self.demand.excess_blocks(&self.state);
        self.change_blocks(
            &excess,
            &[BlockState::Open, BlockState::Draining],
            BlockState::Closed,
            journal,
        )
        .map(|()| excess)
    }

    /// Uses closed blocks again. The caller must know that the node keeps them.
    pub fn reopen(&mut self, cidrs: &[IpNet], journal: &mut dyn Journal) -> Result<(), Error> {
        self.change_blocks(cidrs, &[BlockState::Closed], BlockState::Open, journal)
    }

    fn change_blocks(
        &mut self,
        cidrs: &[IpNet],
        from: &[BlockState],
        to: BlockState,
        journal: &mut dyn Journal,
    ) -> Result<(), Error> {
        let affected =
            |entry: &NodeBlock| from.contains(&entry.state) && cidrs.contains(&entry.block.cidr);
        if !self.blocks().any(affected) {
            return Ok(());
        }
        let mut entries = self.state.blocks.entries();
        entries
            .iter_mut()
            .filter(|entry| affected(entry))
            .for_each(|entry| entry.state = to);
        self.commit(Record::Blocks(entries), journal)
    }

    /// The allocation of an address.
    pub fn get(&self, ip: IpAddr) -> Option<&Allocation> {
        self.state.allocations.get(&ip)
    }

    /// The addresses of an attachment, IPv4 first.
    pub fn attachment(&self, attachment: &Attachment) -> Vec<&Allocation> {
        let ips = self
            .state
            .attachments
            .get(attachment)
            .copied()
            .unwrap_or_default();
        [ips.ipv4, ips.ipv6]
            .into_iter()
            .filter_map(|ip| self.get(ip?))
            .collect()
    }

    /// All allocations, by address.
    pub fn allocations(&self) -> impl ExactSizeIterator<Item = &Allocation> {
        self.state.allocations.values()
    }

    /// The node's blocks in every state.
    pub fn blocks(&self) -> impl Iterator<Item = &NodeBlock> {
        self.state.blocks.slots().iter().map(|slot| &slot.entry)
    }
}

fn owned<'a>(allocations: impl IntoIterator<Item = &'a Allocation>) -> Vec<Allocation> {
    allocations.into_iter().cloned().collect()
}

fn without_timer(allocation: &Allocation) -> Allocation {
    Allocation {
        expiry: None,
        ..allocation.clone()
    }
}
