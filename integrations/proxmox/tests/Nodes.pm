# Two nodes of Proxmox for plugin.t: their configs of VMs, and qemu-io in place of a guest.
#
# Arguments of the test: a directory with the gateways `a` and `b`, the address of their metadata server, and the directory of the binaries.
package Nodes;

use v5.36;

use Exporter qw(import);
use File::Path qw(make_path);
use IPC::Open3;
use JSON::XS;
use Test::More;

our @EXPORT = qw($DIR $MDS on configure spline state_of guest does stop refused);
our ($DIR, $MDS, $BINARIES) = map { /(.*)/ } @ARGV;

my @NODES = qw(a b);
%ENV = (PATH => "$BINARIES:/usr/local/bin:/usr/bin:/bin");
make_path(map { "$DIR/nodes/$_/qemu-server" } @NODES);

# What follows happens on this node.
sub on ($node) {
    no warnings 'once';
    $PVE::INotify::NODE = $node;
    $PVE::Storage::Custom::SplinePlugin::NODES_DIR = "$DIR/nodes";
    $PVE::Storage::Custom::SplinePlugin::RUNTIME_DIR = "$DIR/$node";
    @ENV{qw(SPLINE_RUNTIME_DIR SPLINE_GATEWAY SPLINE_GATEWAY_ADMIN)} = map { "$DIR/$node$_" } '', '/gateway.sock', '/admin.sock';
}

# Gives a VM this config, on this node only.
sub configure ($node, $vmid, @lines) {
    unlink map { "$DIR/nodes/$_/qemu-server/$vmid.conf" } @NODES;
    open(my $file, '>', "$DIR/nodes/$node/qemu-server/$vmid.conf") or die $!;
    say $file $_ for @lines;
}

sub spline (@arguments) {
    open(my $output, '-|', 'spline', '--json', "--mds=$MDS", @arguments) or die $!;
    return decode_json((join('', <$output>) =~ /(.*)/s)[0]);
}

sub state_of ($volume) { return (map { $_->{state} } grep { $_->{volume} eq $volume } spline('export', 'ls')->@*)[0] // 'none' }

sub until_prompt ($guest) {
    my $said = '';
    sysread($guest->{output}, $said, 4096, length $said) or die "qemu-io has ended: $said" until $said =~ /qemu-io> $/;
    return $said;
}

# Opens a path, or the options of a block device, until `stop`.
sub guest ($disk, @flags) {
    $disk = 'json:' . encode_json({ file => $disk }) if ref $disk;
    my $pid = open3(my $input, my $output, undef, 'qemu-io', '-f', 'raw', @flags, $disk);
    my $guest = { pid => $pid, input => $input, output => $output };
    until_prompt($guest);
    return $guest;
}

# Whether a read or write succeeds.
sub does ($guest, $command) {
    say { $guest->{input} } $command;
    my $said = until_prompt($guest);
    return scalar($said =~ /bytes at offset/ && $said !~ /failed/);
}

sub stop ($guest) {
    close $guest->{input};
    waitpid $guest->{pid}, 0;
}

sub refused : prototype(&$) ($action, $reason) {
    local $Test::Builder::Level = $Test::Builder::Level + 1;
    local $PVE::Storage::Custom::SplinePlugin::OTHER_NODE_SECONDS = 0;
    like(eval { $action->(); 'it succeeded' } // $@, $reason, "refused: $reason");
}

# Exports are detached, and would outlive the test.
use sigtrap qw(die normal-signals);

END {
    local $?;
    for my $node (@NODES) {
        on($node);
        spline('export', 'stop', '--force', $_->{volume}) for spline('export', 'ls')->@*;
    }
}

1;
