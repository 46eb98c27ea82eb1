"""The application, which provides the command `peernode_worker`."""

from django.apps import AppConfig


class PeernodeConfig(AppConfig):
    """Gives the application a label other than the last part of its name."""

    name = "peernode.django"
    label = "peernode"
