# Stands in for the base class of Proxmox's storage plugins, as far as the plugin uses it.
package PVE::Storage::Plugin;

use v5.36;

our @SHARED_STORAGE;

sub find_free_diskname ($class, $storeid, $scfg, $vmid, $format) {
    my %taken = map { $_ => 1 } map { $_->{volid} =~ /-disk-(\d+)$/ } $class->list_images($storeid, $scfg, $vmid)->@*;
    my $number = 0;
    $number++ while $taken{$number};
    return "vm-$vmid-disk-$number";
}

sub write_common_header ($stream, $bytes) { return syswrite $stream, pack('Q<', $bytes) }

sub read_common_header ($stream) {
    sysread($stream, my $header, 8) == 8 or die "stream has no header\n";
    return unpack 'Q<', $header;
}

1;
