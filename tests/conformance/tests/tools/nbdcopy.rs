//! nbdcopy: an image with holes is the same after a copy to a volume and back, including its holes.
//! An image of odd length is copied completely.

use anyhow::ensure;
use spline_conformance::{MIB, allocated, same_content, sparse_image};
use spline_harness::{Rig, Tool};

/// Size of the image, which consists mostly of holes.
const IMAGE: u64 = 1024 * MIB;

#[test]
fn an_image_survives_the_round_trip() -> anyhow::Result<()> {
    Rig::both(|rig| {
        let (image, back) = (rig.dir().join("image"), rig.dir().join("back"));
        // Data at the start, across the end of a chunk, with an odd length, and at the very end.
        let parts = [
            (0, MIB as usize),
            (16 * MIB - 300_000, 600_000),
            (470 * MIB + 4096, 8 << 20),
            (800 * MIB, 12_345),
            (IMAGE - 65_536, 65_536),
        ];
        let data = sparse_image(&image, IMAGE, &parts)?;
        let export = rig.serve("disk", IMAGE)?;
        let uri = export.uri();
        Tool::new("nbdcopy")
            .args(["--destination-is-zero", "--flush", &image.to_string_lossy(), &uri])
            .run()?;
        Tool::new("nbdcopy").args([&uri, &*back.to_string_lossy()]).run()?;
        same_content(&image, &back)?;
        let holes = Tool::new("nbdinfo").args(["--map", "--totals", "--json", &uri]).json()?;
        let hole = holes.as_array().and_then(|all| all.iter().find(|total| total["type"] == 3));
        let bytes = hole.and_then(|total| total["size"].as_u64()).unwrap_or(0);
        ensure!(bytes > IMAGE - 8 * 16 * MIB, "holes are holes on the disk: {holes}");
        let taken = allocated(&back)?;
        ensure!(taken <= data + 4 * MIB, "holes are holes in the copy: data={data} taken={taken}");
        Ok(())
    })
}

#[test]
fn an_image_of_an_odd_length_is_copied_to_its_last_byte() -> anyhow::Result<()> {
    let rig = Rig::file()?;
    let (image, back) = (rig.dir().join("image"), rig.dir().join("back"));
    let (bytes, odd) = (2 * MIB, MIB + 12_345);
    sparse_image(&image, odd, &[(0, 100_001), (odd - 777, 777)])?;
    let export = rig.serve("disk", bytes)?;
    // libnbd refuses requests below the server's minimum block size.
    Tool::new("nbdcopy").args([&*image.to_string_lossy(), &export.uri()]).run()?;
    Tool::new("nbdcopy").args([&export.uri(), &*back.to_string_lossy()]).run()?;
    std::fs::File::options().write(true).open(&back)?.set_len(odd)?;
    same_content(&image, &back)
}

#[test]
fn holes_overwrite_old_data() -> anyhow::Result<()> {
    Rig::both(|rig| {
        let bytes = 48 * MIB;
        let (image, back) = (rig.dir().join("image"), rig.dir().join("back"));
        sparse_image(&image, bytes, &[(20 * MIB, 1 << 20)])?;
        let export = rig.serve("disk", bytes)?;
        Tool::new("qemu-io")
            .args(["-f", "raw", "-c", "write -P 0xee 0 48M", &export.uri()])
            .run()?;
        Tool::new("nbdcopy").args([&*image.to_string_lossy(), &export.uri()]).run()?;
        Tool::new("nbdcopy").args([&export.uri(), &*back.to_string_lossy()]).run()?;
        same_content(&image, &back)
    })
}
