"""Cinder with the driver against a real cluster, and os-brick in a guest: `make test-openstack`."""

# Cinder patches the standard library for eventlet, which must precede all other imports.
import cinder.cmd.volume

cinder.objects.register_all()
