# Stands in for Proxmox's module of this name, as far as the plugin uses it.
package PVE::INotify;

use v5.36;

our $NODE;

sub nodename () { return $NODE }

1;
