// SPDX-License-Identifier: Apache-2.0

//! Cilium's routes, whose addresses belong to no attachment.

use std::net::IpAddr;

use ipam_core::Family;
use ipam_core::node::Request;

use super::{ApiError, Service, check_length, record};
use crate::agent::recovery;
use crate::rest::{self, FamilyAddressing, NodeAddressing};

impl Service {
    pub(in crate::agent) fn config(&self) -> rest::Config {
        let ipam_mode = self.state.settings.mode.to_string();
        rest::Config {
            status: rest::ConfigStatus {
                ipam_mode,
                addressing: self.addressing(),
            },
        }
    }

    fn addressing(&self) -> NodeAddressing {
        let [ipv4, ipv6] = Family::ALL.map(|family| {
            let ip = self.state.router(family)?;
            let alloc_range = self
                .state
                .read(|allocator| allocator.get(ip).map(|router| router.block));
            Some(FamilyAddressing {
                enabled: true,
                ip,
                alloc_range,
            })
        });
        NodeAddressing { ipv4, ipv6 }
    }

    pub(in crate::agent) async fn allocate(
        &self,
        family: Option<Family>,
        owner: &str,
        pool: &str,
        expires: bool,
    ) -> Result<rest::IpamResponse, ApiError> {
        check_length(owner, "")?;
        let mut request = Request {
            owner: owner.into(),
            expires,
            ..Request::default()
        };
        self.choose_pools(&mut request, family, pool).await?;
        let mut response = rest::IpamResponse {
            host_addressing: self.addressing(),
            ..Default::default()
        };
        let allocations = self.allocate_next(request);
        for allocation in allocations.map_err(|shortage| super::refuse(owner, shortage.message))? {
            let pair = &mut response.address;
            let (ip, pool, details) = match allocation.family() {
                Family::Ipv4 => (&mut pair.ipv4, &mut pair.ipv4_pool_name, &mut response.ipv4),
                Family::Ipv6 => (&mut pair.ipv6, &mut pair.ipv6_pool_name, &mut response.ipv6),
            };
            (*ip, *details) = (Some(allocation.ip), Some(self.describe(&allocation)));
            *pool = allocation.pool;
        }
        Ok(response)
    }

    pub(in crate::agent) fn allocate_ip(
        &self,
        ip: IpAddr,
        owner: &str,
        pool: &str,
    ) -> Result<(), ApiError> {
        check_length(owner, "")?;
        let allocation = self
            .state
            .change(|allocator, journal| allocator.allocate_ip(ip, owner, pool, journal))?;
        record("allocate", &[allocation]);
        Ok(())
    }

    pub(in crate::agent) fn release_ip(&self, ip: IpAddr, pool: &str) -> Result<(), ApiError> {
        let released = self
            .state
            .change(|allocator, journal| match allocator.get(ip) {
                Some(held) if recovery::is_recovered(held) => Err(ApiError::internal(format!(
                    "IP is in use by endpoint {}",
                    held.owner
                ))),
                Some(held) if !pool.is_empty() && held.pool != pool => Err(ApiError::internal(
                    format!("IP {ip} is from pool {:?}, not {pool:?}", held.pool),
                )),
                _ => Ok(allocator.release(ip, journal)?),
            })?;
        record("release", released.as_slice());
        Ok(())
    }
}
