//! Finds the elements of an XML document that libvirt has formatted.
//!
//! Called by the hook and by `disks`. Pure. libvirt has checked the document, writes no DTD, and
//! escapes `<` and `>` in attributes. Must not know what the elements mean.

use anyhow::Context;

/// What begins after a `<` and is no element, and how it ends.
const SKIPPED: [(&str, &str); 3] = [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>")];
/// The entities of XML, in the order in which they are decoded.
const ENTITIES: [(&str, &str); 5] =
    [("&lt;", "<"), ("&gt;", ">"), ("&apos;", "'"), ("&quot;", "\""), ("&amp;", "&")];

/// The start of an element.
pub(super) struct Tag<'a> {
    /// The names of its ancestors, and its own.
    pub(super) path: Vec<&'a str>,
    attributes: &'a str,
    /// What follows up to the next tag, with its entities.
    pub(super) text: &'a str,
}

impl Tag<'_> {
    pub(super) fn attribute(&self, name: &str) -> Option<String> {
        let mut rest = self.attributes;
        loop {
            let (key, quoted) = rest.split_once('=')?;
            let (quote, quoted) = quoted.split_at_checked(1)?;
            let (value, after) = quoted.split_once(quote)?;
            if key.trim() == name {
                return Some(
                    ENTITIES
                        .iter()
                        .fold(value.to_owned(), |text, (from, to)| text.replace(from, to)),
                );
            }
            rest = after;
        }
    }
}

/// All elements, in the order of the document.
pub(super) fn of(mut xml: &str) -> anyhow::Result<Vec<Tag<'_>>> {
    let (mut tags, mut path) = (Vec::new(), Vec::new());
    while let Some((_, rest)) = xml.split_once('<') {
        let skipped = SKIPPED.iter().find(|(start, _)| rest.starts_with(start));
        let (tag, rest) = rest
            .split_once(skipped.map_or(">", |(_, end)| end))
            .context("the domain's XML ends within a tag")?;
        xml = rest;
        if skipped.is_some() {
            continue;
        }
        if !tag.starts_with('/') {
            let (name, attributes) = tag.split_once([' ', '\n', '\t', '/']).unwrap_or((tag, ""));
            path.push(name);
            let text = rest.split_once('<').map_or(rest, |(text, _)| text).trim();
            tags.push(Tag { path: path.clone(), attributes, text });
        }
        if tag.starts_with('/') || tag.ends_with('/') {
            path.pop();
        }
    }
    Ok(tags)
}
