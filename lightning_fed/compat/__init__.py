"""Backward compatibility: everything that exists only for programs, configs and files of earlier releases."""
