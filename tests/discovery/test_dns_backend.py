"""dnspython runs on the installed Trio. CI runs only quick tests with the lowest Trio, and those of SRV are slow."""

import importlib

import dns.asyncbackend


def test_dnspython_accepts_the_installed_trio():
    importlib.import_module("swimring.discovery.dns")
    assert dns.asyncbackend.get_backend("trio").name() == "trio"
