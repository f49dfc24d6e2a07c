//! Finds the device and port that have an IP address.

use crate::VerbsError;
use crate::ffi::{self, Context, Functions, GidEntry, Handle, Owned, PortAttributes};
use std::net::IpAddr;

/// Most addresses of one device.
const GIDS_MAX: usize = 1024;

/// An open device, and where it has the address.
pub(crate) struct Device {
    pub(crate) context: Owned<Context>,
    pub(crate) port: u8,
    pub(crate) gid_index: u8,
    /// As `enum ibv_mtu`.
    pub(crate) mtu: u8,
}

/// In RoCE v2, that is the address in the form of IPv6.
pub(crate) fn gid_of(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

impl Device {
    /// Looks at all devices anew, because an operator may have added one.
    pub(crate) fn with_address(verbs: &Functions, address: IpAddr) -> Result<Self, VerbsError> {
        let mut count = 0;
        // SAFETY: it only writes the count.
        let list = unsafe { (verbs.ibv_get_device_list)(&mut count) };
        if list.is_null() {
            return Err(VerbsError::NoDevice);
        }

        // SAFETY: the list has so many devices, until it is freed.
        let devices: &[Handle] = unsafe { std::slice::from_raw_parts(list, count as usize) };
        let open = |device: &Handle| {
            // SAFETY: the device is in the list, and only this owns the context.
            let context = unsafe { (verbs.ibv_open_device)(*device) };
            // SAFETY: as above.
            unsafe { Owned::new("ibv_open_device", context, verbs.ibv_close_device) }.ok()
        };
        let mut opened = devices.iter().filter_map(open).peekable();
        let found = match opened.peek() {
            None => Err(VerbsError::NoDevice),
            Some(_) => opened
                .find_map(|context| Self::if_at(verbs, context, address))
                .ok_or(VerbsError::NoAddress(address)),
        };

        // SAFETY: an open device outlives the list.
        unsafe { (verbs.ibv_free_device_list)(list) };
        found
    }

    fn if_at(verbs: &Functions, context: Owned<Context>, address: IpAddr) -> Option<Self> {
        let mut table = vec![GidEntry::default(); GIDS_MAX];
        let (entries, entry_bytes) = (table.as_mut_ptr(), size_of::<GidEntry>());
        // SAFETY: the table has so many entries of this size.
        let count = unsafe {
            (verbs._ibv_query_gid_table)(context.get(), entries, GIDS_MAX, 0, entry_bytes)
        };
        table.truncate(count.try_into().ok()?);

        let is_own =
            |it: &&GidEntry| it.gid_type == ffi::GID_TYPE_ROCE_V2 && it.gid == gid_of(address);
        let entry = table.iter().find(is_own)?;
        let (port, gid_index) = (entry.port_num.try_into().ok()?, entry.gid_index.try_into().ok()?);

        let mut attributes = PortAttributes::default();
        // SAFETY: the attributes are larger than what it writes.
        let result = unsafe { (verbs.ibv_query_port)(context.get(), port, &mut attributes) };
        let is_active = result == 0 && attributes.state == ffi::PORT_ACTIVE;
        is_active.then_some(Self { context, port, gid_index, mtu: attributes.active_mtu as u8 })
    }
}
