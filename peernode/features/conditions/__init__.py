"""Has conditional requests executed by the member that decides them. protocol/features/conditions/ has the rules."""
