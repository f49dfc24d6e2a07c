//! POSIX across two mounts. Before one changes something, the other caches the old state.

use crate::fixture::{Directory, Fixture, open, shell};
use anyhow::{Result, ensure};
use rustix::fs::{CWD, RenameFlags, SeekFrom, renameat_with, seek};
use rustix::io::Errno;
use spline_harness::Mount;
use std::os::unix::fs::FileExt;
use std::{fs, thread};

#[test]
fn each_mount_sees_the_names_and_attributes_of_the_other() -> Result<()> {
    Fixture::start()?.run(&[
        names,
        links,
        rename_flags,
        atomic_rename,
        exclusive_creates,
        listing,
        attributes,
        xattrs,
        permissions,
        acls,
    ])
}

#[test]
fn each_mount_sees_the_data_of_the_other() -> Result<()> {
    let fixture = Fixture::start()?;
    let read_only = Mount::new(&fixture.cluster, "shared", "c", &["ro"])?;
    fs::write(fixture.a.path().join("file"), "data")?;
    shell(read_only.path(), "prints data cat file; fails Read-only rm file")?;
    read_only.unmount()?;

    fixture.run(&[
        open_handles,
        open_flags,
        appends,
        sparse_files,
        mapped_pages,
        unlinked_files,
        calls_that_ask_for_no_attributes,
    ])
}

fn calls_that_ask_for_no_attributes(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        python3 - $A/file $B/file <<'END'
import mmap, os, sys, time
def write(data):
    with open(sys.argv[1], 'wb') as file: file.write(data)
write(b'first')
held, (out, into) = os.open(sys.argv[2], os.O_RDONLY), os.pipe()
mapped = mmap.mmap(held, 1, prot=mmap.PROT_READ)
ways = [lambda: os.sendfile(into, held, 0, 60000), lambda: os.splice(held, into, 60000, 0)]
for turn, size in enumerate([5, 5, 9000, 20000, 3, 3, 4096, 50000] * 2):
    # The lease of the open ends meanwhile.
    if turn == 9: time.sleep(5)
    data = os.urandom(size)
    write(data)
    assert mapped[0] == data[0], turn
    assert os.read(out, ways[turn % 2]()) == data, turn
END
        "#,
    )
}

fn names(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        fails 'No such file' stat $B/new
        echo new >$A/new
        prints new cat $B/new

        mkdir $A/own
        fails 'No such file' stat $A/own/foreign
        touch $B/own/foreign $A/own/mine
        stat $A/own/foreign

        mkdir -p $A/dir/sub $A/other
        touch $A/gone
        ls -lR $B
        rm $A/gone
        fails 'No such file' stat $B/gone
        fails 'not empty' rmdir $B/dir
        fails 'not empty' mv -T $B/other $B/dir

        mv $A/dir/sub $A/other
        fails 'No such file' stat $B/dir/sub
        prints $'2\n3' stat -c %h $B/dir $B/other
        touch $A/$(printf %0255d 0)
        fails 'too long' touch $A/$(printf %0256d 0)"#,
    )
}

fn links(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        echo data >$A/file
        prints 1 stat -c %h $B/file
        ln $A/file $A/hard
        prints "2 $(stat -c %i $A/hard)" stat -c '%h %i' $B/file

        ln -s file $A/soft
        prints data cat $B/soft
        ln -sf hard $A/soft
        prints hard readlink $B/soft
        mkfifo $A/fifo
        prints fifo stat -c %F $B/fifo"#,
    )
}

fn rename_flags(dir: &Directory) -> Result<()> {
    let rename = |to, flags| renameat_with(CWD, dir.a.join("x"), CWD, dir.a.join(to), flags);
    dir.shell("echo 1 >$A/x; echo 2 >$A/y; cat $B/x $B/y")?;

    ensure!(rename("y", RenameFlags::NOREPLACE) == Err(Errno::EXIST));
    rename("y", RenameFlags::EXCHANGE)?;
    dir.shell("prints 2 cat $B/x; prints 1 cat $B/y")?;
    rename("z", RenameFlags::NOREPLACE)?;
    dir.shell("prints 2 cat $B/z; fails 'No such file' cat $B/x")
}

/// No open fails or finds an older file, while the other mount replaces the name.
fn atomic_rename(dir: &Directory) -> Result<()> {
    const LAST: u32 = 100;
    let replace = |number: u32| {
        fs::write(dir.a.join("new"), number.to_string())?;
        fs::rename(dir.a.join("new"), dir.a.join("file"))
    };
    let read = || anyhow::Ok(fs::read_to_string(dir.b.join("file"))?.parse::<u32>()?);
    replace(0)?;

    thread::scope(|scope| {
        let (writer, mut seen) = (scope.spawn(|| (1..=LAST).try_for_each(replace)), Vec::new());
        while !writer.is_finished() {
            seen.push(read()?);
        }
        writer.join().expect("no panic")?;
        ensure!(seen.is_sorted() && read()? == LAST, "{seen:?}");
        Ok(())
    })
}

fn exclusive_creates(dir: &Directory) -> Result<()> {
    for number in 0..50 {
        let mut results = thread::scope(|scope| {
            let paths = [&dir.a, &dir.b].map(|dir| dir.join(number.to_string()));
            let threads = paths.map(|path| scope.spawn(|| fs::File::create_new(path)));
            threads.map(|it| it.join().expect("no panic").map(drop).map_err(|it| it.kind()))
        });
        results.sort();
        ensure!(results == [Ok(()), Err(std::io::ErrorKind::AlreadyExists)], "{results:?}");
    }
    Ok(())
}

/// A listing of several parts has each name once, while the other mount deletes what it has shown.
fn listing(dir: &Directory) -> Result<()> {
    dir.shell("cd $A; seq -f %0200g 300 | xargs touch")?;
    for entry in fs::read_dir(&dir.b)? {
        fs::remove_file(dir.a.join(entry?.file_name()))?;
    }
    dir.shell("prints '' ls $B")
}

fn attributes(dir: &Directory) -> Result<()> {
    // Each has its own file, because one that was used in conflict is not cached.
    dir.shell(
        r#"
        touch $A/{mode,owner,time,size}
        ls -l $B
        chmod 640 $A/mode; prints 640 stat -c %a $B/mode
        chown 12:34 $A/owner; prints 12:34 stat -c %u:%g $B/owner
        touch -d @5000000000.123456789 $A/time; prints 5000000000.123456789 stat -c %.9Y $B/time
        truncate -s 77 $A/size; prints 77 stat -c %s $B/size"#,
    )
}

fn xattrs(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        touch $A/file
        fails 'No such attribute' getfattr -n user.key $B/file
        for value in first second; do
            setfattr -n user.key -v $value $A/file
            prints $value getfattr --only-values -d $B/file
        done
        setfattr -x user.key $A/file
        prints '' getfattr -d $B/file

        setfattr -n trusted.key -v value $A/file
        getfattr -m - $B/file | grep -x trusted.key
        prints '' nobody getfattr -m - $B/file"#,
    )
}

fn permissions(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        echo data | tee $A/file $A/setuid
        prints data nobody cat $B/file
        chmod 600 $A/file
        fails denied nobody cat $B/file
        fails denied nobody touch $B/new

        chmod 4777 $A/setuid
        echo more | nobody tee -a $B/setuid
        prints $'777\n777' stat -c %a $A/setuid $B/setuid

        install -d -m 2777 -g 34 $A/group
        nobody mkdir $B/group/dir
        prints 'nobody 34 2755' stat -c '%U %g %a' $A/group/dir"#,
    )
}

fn acls(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        (umask 077; echo data >$A/file)
        fails denied nobody cat $B/file
        setfacl -m u:nobody:r $A/file
        prints data nobody cat $B/file
        prints 640 stat -c %a $B/file
        setfacl -m u:nobody:-,m::r $A/file
        fails denied nobody cat $B/file

        setfacl -d -m u:nobody:rw,o::- $A
        touch $B/inherited
        echo data | nobody tee $A/inherited
        chmod g-w $B/inherited
        fails denied nobody truncate -s 0 $A/inherited"#,
    )
}

fn open_handles(dir: &Directory) -> Result<()> {
    let (writer, reader) = (open(&dir.a.join("file"))?, open(&dir.b.join("file"))?);
    writer.write_all_at(b"old", 0)?;
    writer.sync_data()?;
    fs::write(dir.a.join("cached"), "old")?;
    let cached = open(&dir.b.join("cached"))?;
    ensure!(head(&reader)? == "old" && head(&cached)? == "old");

    open(&dir.a.join("cached"))?.write_all_at(b"new", 0)?;
    ensure!(head(&cached)? == "new");
    for text in ["new", "longer", "latest"] {
        writer.write_all_at(text.as_bytes(), 0)?;
        writer.sync_data()?;
        ensure!(head(&reader)? == text);
    }

    writer.set_len(2)?;
    writer.set_len(4)?;
    ensure!(head(&reader)? == "la\0\0");
    Ok(())
}

fn head(file: &fs::File) -> Result<String> {
    let mut bytes = [0; 16];
    let length = file.read_at(&mut bytes, 0)?;
    Ok(str::from_utf8(&bytes[..length])?.to_owned())
}

fn open_flags(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        for flag in direct sync dsync; do
            head -c 2100000 /dev/urandom >data
            dd if=data of=$A/file bs=1M oflag=$flag conv=notrunc
            cmp data $B/file
            dd if=$B/file bs=1M iflag=direct | cmp data
        done
        echo short >$A/file
        prints short cat $B/file

        # As after cp -p: neither size nor mtime show the change.
        echo old >$A/same; touch -d @1 $A/same; prints old cat $B/same
        echo new >$A/same; touch -d @1 $A/same; prints new cat $B/same"#,
    )
}

fn appends(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        for line in $(seq 100); do echo a$line; done >>$A/log &
        for line in $(seq 100); do echo b$line; done >>$B/log
        wait $!
        prints "$(seq -f a%g 100)" grep -v b $B/log
        prints "$(seq -f b%g 100)" grep -v a $A/log"#,
    )
}

fn sparse_files(dir: &Directory) -> Result<()> {
    const FAR: u64 = 1 << 40;
    open(&dir.a.join("far"))?.write_all_at(b"end", FAR)?;
    let file = open(&dir.b.join("far"))?;
    ensure!(seek(&file, SeekFrom::Data(0))? == FAR && seek(&file, SeekFrom::Hole(0))? == 0);

    dir.shell(
        r#"
        prints 8 stat -c %b $B/far
        cmp -n 100000 /dev/zero $B/far
        head -c 100000 /dev/urandom | tee file >$A/file
        cmp file $B/file
        for file in file $A/file; do fallocate -p -o 1000 -l 50000 $file; done
        cmp file $B/file"#,
    )
}

fn mapped_pages(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        map() { python3 -c "import mmap; f = open('$1', 'r+'); m = mmap.mmap(f.fileno(), 0); $2"; }
        echo -n old >$A/file
        prints old map $B/file 'print(m[:].decode())'
        prints new map $A/file "m[:] = b'new'; m.flush(); print(open('$B/file').read())"
        map $A/file "f.close(); m[:] = b'end'; m.flush()"
        prints end map $B/file 'print(m[:].decode())'

        cp /bin/echo $A/echo
        prints runs $B/echo runs"#,
    )
}

/// The server frees the file that nobody has open, which `statfs` shows, but not the other.
fn unlinked_files(dir: &Directory) -> Result<()> {
    dir.shell(
        r#"
        free() { echo $(($(stat -f -c '%f * %S' $B))); }
        head -c 100000 /dev/urandom | tee data >$A/open
        before=$(free)
        head -c 8M /dev/zero >$A/closed
        [ $(free) -le $((before - 4000000)) ]

        exec 3<>$B/open
        full=$(free)
        rm $A/open $A/closed
        until [ $(free) -ge $((full + 8000000)) ]; do [ $SECONDS -lt 60 ]; sleep 0.1; done
        prints 0 stat -L -c %h /dev/fd/3
        cmp data <&3
        echo more | tee -a data >&3
        cmp data /dev/fd/3"#,
    )
}
