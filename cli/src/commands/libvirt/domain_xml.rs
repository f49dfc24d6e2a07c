//! Finds the elements of a domain's XML that the hook needs.
//!
//! Called by the hook and by `disks`. Pure. Must not know what a disk's elements mean.

use anyhow::Context;
use roxmltree::{Document, Node};

/// The XML that libvirt gives to a hook.
pub(super) struct DomainXml<'a>(Document<'a>);

impl<'a> DomainXml<'a> {
    /// An empty text counts as a domain without disks.
    pub(super) fn parse(text: &'a str) -> anyhow::Result<Self> {
        let text = Some(text.trim()).filter(|text| !text.is_empty()).unwrap_or("<domain/>");
        Document::parse(text).map(Self).context("can not read the domain's XML")
    }

    pub(super) fn uuid(&self) -> Option<&str> {
        self.top_level("uuid").next()?.text().map(str::trim)
    }

    pub(super) fn disks(&self) -> impl Iterator<Item = Node<'_, 'a>> {
        self.top_level("devices").flat_map(|devices| children(devices, "disk"))
    }

    fn top_level(&self, name: &'static str) -> impl Iterator<Item = Node<'_, 'a>> {
        children(self.0.root(), "domain").flat_map(move |domain| children(domain, name))
    }
}

/// The elements of this name directly below `parent`.
pub(super) fn children<'a, 'input>(
    parent: Node<'a, 'input>,
    name: &'static str,
) -> impl Iterator<Item = Node<'a, 'input>> {
    parent.children().filter(move |child| child.has_tag_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_uuid_of_the_domain_itself_is_found() {
        let xml = "<domain xmlns:q='urn:q'><metadata><q:uuid>no</q:uuid></metadata>\
                   <uuid> &#55;f </uuid></domain>";
        assert_eq!(DomainXml::parse(xml).expect("reads").uuid(), Some("7f"));
        assert_eq!(DomainXml::parse("\n").expect("reads").uuid(), None);
    }
}
